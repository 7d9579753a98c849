"""Lets ``atoll host`` plan a tiny run with allotments, and prepare a state folder for it."""

from __future__ import annotations

import re
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from atoll.protocol.rules.allotments import epoch_units
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import load_or_create_identity

from .processes import actors, run_atoll, serving_options

MEMBERS = 32
BATCH = 2
INNER_STEPS = 2
CONTEXT = 16
UNITS = BATCH * INNER_STEPS
"""The samples that a member trains on in each commit."""
RUNS_IN_AN_EPOCH = 100


def prepare(here: Any, state: Path, commits: int, settings: Sequence[str]) -> Manifest:
    """Make ``state`` the folder of a server that has not started yet, and return its manifest."""
    data = state.parent / "data"
    planned = state.parent / "planned"
    actors.write_shards(data)
    sizes = ("width=8", "heads=1", "kv_heads=1", "ffn=8", "layers=1", f"context={CONTEXT}")
    plan: list[object] = ["--preset", "demo", *(f"--set=model.{size}" for size in sizes), "--data", data]
    plan += ["--gpu", "cpu", "--nodes", MEMBERS, "--batch", BATCH, "--inner-steps", INNER_STEPS]
    plan += ["--step-time", "60s"]  # The planner lengthens rounds whose steps are quicker than the links.
    plan += ["--tokens", 2 * commits * MEMBERS * UNITS * CONTEXT, *(f"--set={setting}" for setting in settings)]
    prepare_only = [*serving_options(), "--service", "systemd"]
    run_atoll(here, "host", "--state", planned, *plan, *prepare_only)

    manifest = _with_long_epoch(planned, RUNS_IN_AN_EPOCH * commits * MEMBERS * UNITS)
    key = planned / "owner.key"
    run_atoll(here, "host", "--state", state, "--manifest", planned / "run.toml", "--key", key, *prepare_only)
    shutil.copy(key, state)
    return manifest


def _with_long_epoch(folder: Path, units: int) -> Manifest:
    """Sign a planned run again with a longer epoch. Data with as many samples would take gigabytes."""
    file = folder / "run.toml"
    if not epoch_units(Manifest.load(file)):
        raise SystemExit("the planned run has no allotments")
    file.write_text(re.sub(r"(?m)^epoch_units = \d+", f"epoch_units = {units}", file.read_text()))
    manifest = Manifest.load(file).sign(load_or_create_identity(folder / "owner.key"))
    file.write_text(manifest.to_toml())
    return manifest
