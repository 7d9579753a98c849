"""Shared pytest setup for the tests with real processes."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from .harness import STATE_HOME


@pytest.fixture(scope="session", autouse=True)
def compiled_kernels() -> None:
    """Compile them once: else the nodes of the first test all do at the same time, a minute of a slow core each."""
    subprocess.run(
        [sys.executable, "-c", "from atoll.node.runtime.checks.preflight import prepare; prepare()"],
        env=os.environ | {"XDG_STATE_HOME": str(STATE_HOME)}, check=True, timeout=600,
    )  # fmt: skip
