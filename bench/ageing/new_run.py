"""Lets ``atoll host`` plan a tiny run with allotments, and prepare a state folder for it."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from atoll.protocol.rules.manifest import Manifest

from .processes import driver, run_atoll

MEMBERS = 32
BATCH = 2
INNER_STEPS = 2
CONTEXT = 16
UNITS = BATCH * INNER_STEPS
"""The samples that a member trains on in each commit."""
RUNS_IN_AN_EPOCH = 100


def prepare(here: Any, state: Path, commits: int, settings: Sequence[str]) -> Manifest:
    """Make ``state`` the folder of a server that has not started yet, and return its manifest."""
    run_units = commits * MEMBERS * UNITS
    sizes = ("width=8", "heads=1", "kv_heads=1", "ffn=8", "layers=1", f"context={CONTEXT}")
    plan: list[object] = ["--preset", "demo", *(f"--set=model.{size}" for size in sizes)]
    plan += ["--gpu", "cpu", "--nodes", MEMBERS, "--batch", BATCH, "--inner-steps", INNER_STEPS]
    plan += ["--step-time", "60s"]  # The planner lengthens rounds whose steps are quicker than the links.
    plan += ["--tokens", 2 * run_units * CONTEXT]
    # A mixture may state any epoch, whereas a single source with as many samples would take gigabytes.
    for name in ("first", "second"):
        plan += ["--data", f"{_write_source(state.parent / f'{name}.jsonl')}:1"]
    plan += [f"--set={setting}" for setting in (f"data.epoch_units={RUNS_IN_AN_EPOCH * run_units}", *settings)]

    listen = driver.free_address()
    serving = ["--public-name", listen, "--listen", listen, "--http", "127.0.0.1:0", "--no-observer"]
    plan += ["--admit", "open"]  # The commits that are written for it carry no badges.
    run_atoll(here, "host", "--state", state, *plan, *serving, "--service", "systemd")
    return Manifest.load(state / "run.toml")


def _write_source(file: Path) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    driver.write_rows(file, ({"text": f"line {i} of {file.stem}: {i * 7919 % 1009}"} for i in range(10_000)))
    return file
