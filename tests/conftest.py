"""Settings for the whole test suite: the order of the tests, their tiers, shared caches, forks and ``--luck``."""

import functools
import gc
import os
import zlib
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
import typer.main
from blake3 import blake3
from hypothesis import HealthCheck, settings

from atoll import hub_code
from atoll.node.devices.precisions import INSTRUCTION_LIMIT
from atoll.protocol.rules import manifest
from tests.sim.network import SimNetwork

from .forks.pool import ONE_THREAD, Pool
from .forks.program import Program
from .support import kernel_cache
from .support.patching import override

# Shared helpers explain their failed assertions as tests do.
pytest.register_assert_rewrite("tests.simulated.support")

HERE = Path(__file__).parent
ORDER = ("unit", "simulated", "real")
FORKS = pytest.StashKey[Pool]()

# A busy machine must not fail a property test, so Hypothesis gets no time limits.
settings.register_profile("busy", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("busy")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--luck",
        type=int,
        default=0,
        metavar="N",
        help="in tests/simulated, change every network's seed and every run id, to find tests that need one of them",
    )
    parser.addoption("--cold", action="store_true", help="start every process afresh, and none as a fork")


def pytest_configure(config: pytest.Config) -> None:
    hub_code.forbid()  # Most tests run the code of atoll's processes in this one.
    # Tests compare the CPU's results with float32 references. Every child inherits this, unlike an ATOLL_ variable.
    os.environ[INSTRUCTION_LIMIT] = "AVX512_CORE_VNNI"
    if number := config.getoption("--luck"):
        # A new protocol changes every run id, and with it the order of coordinators. Some modules sign on import.
        override(manifest, "blake3", functools.partial(blake3, derive_key_context=f"luck {number}"))
    kernel_cache.share()
    if config.getoption("numprocesses", None) and "PYTEST_XDIST_WORKER" not in os.environ:
        kernel_cache.fill()  # Otherwise each worker would compile the kernels.
        # The workers already fill the cores. A second thread of torch or numpy would spin while it waits for its turn.
        os.environ.update(ONE_THREAD | dict(os.environ))
    config.stash[FORKS] = Pool()
    config.add_cleanup(config.stash[FORKS].close)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collect tests without collecting garbage, which would scan the imported libraries again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()  # Otherwise the next collections would scan all that they have missed.
        gc.enable()


@pytest.fixture(scope="session", autouse=True)
def commands_built_once() -> Iterator[None]:
    """Build the command line's parser once, because that takes longer than most commands in the tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer.main, "get_command", functools.cache(typer.main.get_command))
        yield


def _is_atoll_or_a_script(program: Program) -> bool:
    """Outside the real tests, code after ``-c`` mostly checks what gets imported."""
    return program.kind == "file" or (program.kind == "-m" and program.target.partition(".")[0] == "atoll")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Choose which processes of a test and of its fixtures are forks (docs/dev/testing.md#forked-starts)."""
    pool = item.config.stash[FORKS]
    if item.config.getoption("--cold") or item.get_closest_marker("cold") or item.path.parent.name == "releases":
        return (yield)
    if _folder(item) == "real":
        pool.start()  # Later, it might block an event loop whose peers are waiting.
        with pool.forking(lambda program: True):
            return (yield)
    # A quick test's few starts would not pay for the servers, and a process with several threads cannot be a fork.
    if item.get_closest_marker("quick") or not ONE_THREAD.items() <= os.environ.items():
        return (yield)
    with pool.forking(_is_atoll_or_a_script):
        return (yield)


@pytest.hookimpl(tryfirst=True)  # Fixtures may download too.
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Give tests that download without atoll its client, which accepts the timeouts that some mirrors need."""
    if item.get_closest_marker("hub"):
        from atoll.node.hub.session import adapt_session

        adapt_session()


@pytest.fixture(autouse=True)
def luck(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Mix ``--luck`` into the seeds of all simulated networks."""
    number = request.config.getoption("--luck")
    # tests.churn chooses its own seeds and runs them in other processes, which this patch does not reach.
    if number and _folder(request.node) == "simulated" and request.node.path.name != "test_churn_command.py":
        plain = SimNetwork.__init__

        def lucky(self: SimNetwork, seed: int = 0, **options: Any) -> None:
            plain(self, f"{seed} {number}", **options)  # the seed is only ever formatted into a string

        monkeypatch.setattr(SimNetwork, "__init__", lucky)


@functools.cache  # Comparing paths is slow, and a file has many cases.
def _relative(path: Path) -> str:
    return path.relative_to(HERE).as_posix() if path.is_relative_to(HERE) else ""


def _file(item: pytest.Item) -> str:
    return _relative(item.path)


def _folder(item: pytest.Item) -> str:
    return _file(item).partition("/")[0]


@pytest.fixture(scope="module", autouse=True)
def frozen_heap() -> None:
    """Exclude the objects that exist before a test module from later garbage collections.

    Every simulated run ends with a collection, which would take tenths of a second after numba has compiled something.
    """
    gc.collect()
    gc.freeze()


def _tier(item: pytest.Item, position: int) -> str:
    """Return the tier of a test case, which is at ``position`` among the cases of its function."""
    marks = {mark.name: mark for mark in item.iter_markers()}
    if "quick" in marks:
        return "quick"
    for tier in ("long", "slow"):
        after = marks.get(f"{tier}_after")
        if tier in marks or (after is not None and position >= after.args[0]):
            return tier
    return "slow" if "hub" in marks else "quick"


def _shares_a_fixture(item: Any) -> bool:
    """Return whether a test uses a fixture that its file shares, such as a run, which only one worker should start."""
    fixtures = item._fixtureinfo.name2fixturedefs
    return any(found[-1].scope == "module" for name, found in fixtures.items() if name != "frozen_heap")


@pytest.hookimpl(tryfirst=True)  # the markers must be in place before `-m` selects tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run unit tests first and real processes last, and mark every test with its tier."""
    items.sort(key=lambda item: item.get_closest_marker("early") is None)
    items.sort(key=lambda item: ORDER.index(_folder(item)) if _folder(item) in ORDER else 1)
    functions: dict[str, list[pytest.Item]] = {}
    for item in items:
        functions.setdefault(item.nodeid.partition("[")[0], []).append(item)
    for cases in functions.values():
        # A hash spreads the first cases over all parameters, and chooses the same ones on every machine.
        for position, item in enumerate(sorted(cases, key=lambda item: zlib.crc32(item.name.encode()))):
            item.add_marker(_tier(item, position))
            if _folder(item) == "real":
                item.add_marker("real")
                if _shares_a_fixture(item):
                    item.add_marker(pytest.mark.xdist_group(item.path.stem))
