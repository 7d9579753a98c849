"""atoll's tests. docs/dev/testing.md describes them."""

import os
import sys

# Many container images set this variable. Every run of pytest, and every process that a test starts, would then compile
# the sources again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
