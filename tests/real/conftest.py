"""Shared pytest setup for the tests with real processes."""

from __future__ import annotations

import os

import pytest

from ..forks.pool import ONE_THREAD
from ..support import kernel_cache


@pytest.fixture(scope="session", autouse=True)
def compiled_kernels() -> None:
    """Compile them once: else the nodes of the first test all do at the same time, a minute of a slow core each."""
    if "PYTEST_XDIST_WORKER" not in os.environ:  # With workers, tests/conftest.py has done it.
        kernel_cache.fill()
        os.environ.update(ONE_THREAD | dict(os.environ))  # Processes with other numbers of threads cannot be forks.
