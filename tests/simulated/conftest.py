"""Shared pytest setup for the tests of simulated swarms."""

import gc
from collections.abc import Iterator

import pytest

from ..churn import collect_rarely


@pytest.fixture(scope="package", autouse=True)
def rare_collections() -> Iterator[None]:
    before = gc.get_threshold()
    collect_rarely()
    yield
    gc.set_threshold(*before)
