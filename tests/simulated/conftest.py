"""Shared pytest setup for the tests of simulated swarms."""

import gc
from collections.abc import Iterator

import pytest

from atoll.protocol.codecs import kernels

from ..churn import collect_rarely


@pytest.fixture(scope="package", autouse=True)
def rare_collections() -> Iterator[None]:
    before = gc.get_threshold()
    collect_rarely()
    yield
    gc.set_threshold(*before)


@pytest.fixture(scope="package", autouse=True)
def compiled_kernels() -> None:
    """Use numba from the first test on, so that the course of a simulation does not depend on earlier tests.

    numpy rounds the coefficients of robust merging differently. That changes the commits' ids, and so who coordinates.
    """
    kernels.warm_up()
