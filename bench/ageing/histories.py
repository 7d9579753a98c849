"""Makes the state folders of two servers of one run. The younger is a copy that is taken on the way."""

import contextlib
import json
import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from .chain import commits_of
from .downloads import Downloads
from .new_run import prepare
from .processes import say
from .server_folder import ServerFolder

RECORD = "histories.json"
REPORT_EVERY = 15.0


def state_folder(folder: Path, commits: int) -> Path:
    return folder / f"server-{commits}"


def provide(here: Any, folder: Path, lengths: Sequence[int], settings: Sequence[str]) -> dict[str, Any]:
    """Make the histories unless ``folder`` has them, and return what is known about them."""
    wanted = {"commits": list(lengths), "settings": list(settings)}
    if (folder / RECORD).exists():
        record: dict[str, Any] = json.loads((folder / RECORD).read_text())
        if record["options"] != wanted:
            raise SystemExit(f"{folder} has histories with {record['options']}; choose another --folder")
        return record | {"is_reused": True}
    if folder.exists() and any(folder.iterdir()):
        raise SystemExit(f"{folder} has no complete histories; empty it, or choose another --folder")
    record = {"options": wanted} | _make(here, folder, lengths, settings)
    (folder / RECORD).write_text(json.dumps(record, indent=1) + "\n")
    return record | {"is_reused": False}


def _make(here: Any, folder: Path, lengths: Sequence[int], settings: Sequence[str]) -> dict[str, Any]:
    shorter, longer = lengths
    state = state_folder(folder, longer)
    say("planning the run")
    manifest = prepare(here, state, longer, settings)
    downloads = [Downloads(commits) for commits in lengths]
    heads: list[str] = []
    began = reported = time.monotonic()
    with contextlib.closing(ServerFolder(state, manifest, longer)) as server:
        for commit, chunks in commits_of(state / "run.toml", server.replica.state, longer):
            height = commit.body.height
            server.add(commit, chunks)
            for counter in downloads[len(heads) :]:
                counter.add(commit.body)
            if height in lengths:
                server.flush()
                heads.append(server.replica.position.head.id.hex())
            if height == shorter:
                shutil.copytree(state, state_folder(folder, shorter))
            if time.monotonic() - reported > REPORT_EVERY:
                reported = time.monotonic()
                say(f"made {height:,} of {longer:,} commits in {reported - began:.0f} s")
    return {
        "protocol": manifest.protocol,
        "seconds": time.monotonic() - began,
        "heads": heads,
        "leases": [counter.figures() for counter in downloads],
    }
