"""Shared pytest setup for the tests with real processes."""

import os

import pytest

from ..forks.pool import ONE_THREAD
from ..support import kernel_cache, slowness


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item):
    """Measure the machine before each real test and its fixtures, and scale pytest's own time limit."""
    if not item.get_closest_marker("real"):  # pytest calls this hook for the tests of all folders.
        return (yield)
    with slowness.measured() as factor:
        item.user_properties.append(("slowness", factor))
        item.add_report_section("setup", "slowness", f"time limits are multiplied by {factor}")
        own = item.get_closest_marker("timeout")
        usual = item.config.getoption("timeout")
        if usual is None:
            usual = os.environ.get("PYTEST_TIMEOUT", item.config.getini("timeout"))
        item.add_marker(pytest.mark.timeout(factor * float(own.args[0] if own else usual)), append=False)
        return (yield)


@pytest.fixture(scope="session", autouse=True)
def compiled_kernels() -> None:
    """Compile them once: else the nodes of the first test all do at the same time, a minute of a slow core each."""
    if "PYTEST_XDIST_WORKER" not in os.environ:  # With workers, tests/conftest.py has done it.
        kernel_cache.fill()
        os.environ.update(ONE_THREAD | dict(os.environ))  # Processes with other numbers of threads cannot be forks.
