"""Runs a module in a namespace without forking: ``python -m bench.support.inside NAMESPACE MODULE ARGUMENT…``."""

import os
import sys

from .network import enter

if __name__ == "__main__":
    enter(sys.argv[1])
    os.execv(sys.executable, [sys.executable, "-m", *sys.argv[2:]])
