"""Order of the suite: what is quick and precise first, what starts real processes last."""

from __future__ import annotations

import gc
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from atoll.protocol.sim.network import SimNetwork

HERE = Path(__file__).parent
ORDER = ("unit", "simulated", "real")

# Two busy cores say nothing about the code: only what is wrong may fail a property.
settings.register_profile("busy", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("busy")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--luck", type=int, default=0, metavar="N",
        help="other random numbers in every simulated network: tests must not depend on one seed's luck",
    )  # fmt: skip


@pytest.fixture(autouse=True)
def luck(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Mixes ``--luck`` into the seeds of all simulated networks."""
    number = request.config.getoption("--luck")
    # tests.churn has seeds of its own, also in other processes, which this does not reach.
    if number and _folder(request.node) == "simulated" and request.node.path.name != "test_churn.py":
        plain = SimNetwork.__init__

        def lucky(self: SimNetwork, seed: int = 0, **options: Any) -> None:
            plain(self, f"{seed} {number}", **options)  # type: ignore[arg-type]  # only ever part of a text

        monkeypatch.setattr(SimNetwork, "__init__", lucky)


def _folder(item: pytest.Item) -> str:
    try:
        return item.path.relative_to(HERE).parts[0]
    except ValueError:
        return ""


@pytest.fixture(scope="module", autouse=True)
def frozen_heap() -> None:
    """What outlives a module's tests stays to the end, and is not looked through again. Every simulated run ends with
    a collection, which would take some tenths of a second once numba has compiled in this process."""
    gc.collect()
    gc.freeze()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Unit tests first, real processes last, and within a folder the order in which pytest found them."""
    items.sort(key=lambda item: ORDER.index(_folder(item)) if _folder(item) in ORDER else 1)
    for item in items:
        if _folder(item) == "real":
            item.add_marker(pytest.mark.real)
