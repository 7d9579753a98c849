"""Works out where real trainers' time went, from their diaries and the chain (see :mod:`.shaped_run`).

The kinds of time and their rules are those of :mod:`tests.simulated.time_ledger`.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from atoll.protocol.rules.manifest import Manifest

from ..support.common import Failed, Row

SETTLING = 3
"""The rounds that are left out after every trainer has begun. The nodes measure their links and speeds in them."""
DRAINING = 2
"""The rounds that are left out at the end, because their work may still be merged."""


class Taken(NamedTuple):
    """A commit that averaged a node's work up to ``snapshot``, and the shares of it that arrived and that counted."""

    snapshot: float
    arrived: float
    counted: float


def first_step(node: Row) -> float:
    return next(at for at, word, _ in node["diary"] if word == "step")


def window(record: Row) -> tuple[Row, Row]:
    """Return the commits between which time is counted."""
    fragments = Manifest.from_toml(record["manifest"]).round.fragments
    begun = max(map(first_step, record["nodes"]))
    commits = [commit for commit in record["commits"] if commit["is_averaged"] and commit["t"] > begun]
    commits = commits[SETTLING * fragments : len(commits) - DRAINING * fragments]
    if len(commits) < 2:
        raise Failed(f"the run had too few rounds, of which {SETTLING + DRAINING} are left out; raise --seconds")
    return commits[0], commits[-1]


def loss_curve(record: Row) -> list[tuple[float, float]]:
    """Return the validation loss against the seconds from the first inner step to the commit that was scored."""
    begun = min(map(first_step, record["nodes"]))
    times = {commit["outer_step"]: commit["t"] for commit in record["commits"] if commit["is_averaged"]}
    return [(times[step] - begun, loss) for step, loss in record["losses"] if step in times]


class NodeLedger:
    """The seconds of one node by kind. ``waited`` has those in which it made no step, whatever their kind."""

    def __init__(self, record: Row, node: Row) -> None:
        self._rules = Manifest.from_toml(record["manifest"]).round
        self._node = node
        self._commits = record["commits"]
        self._sizes = {commit["fragment"]: commit["size"] for commit in self._commits if commit["is_averaged"]}
        self._taken: dict[int, list[Taken]] = {fragment: [] for fragment in self._sizes}
        self._missed: dict[int, list[float]] = {fragment: [] for fragment in self._sizes}
        """By fragment, the times of the rosters that averaged without this node."""
        for commit in self._commits:
            if commit["is_averaged"]:
                self._note(commit, record["nodes"])
        self.seconds = defaultdict[str, float](float)
        self.waited = 0.0
        first, last = window(record)
        self._count(first["t"], last["t"])

    def _note(self, commit: Row, nodes: list[Row]) -> None:
        roster = commit["roster"]
        sealed = min((node["seals"][roster] for node in nodes if roster in node["seals"]), default=commit["t"])
        member = commit["members"].get(self._node["peer"])
        if member and member["weight"] and (member["arrived"] or self._node["peer"] in commit["slow"]):
            snapshot = max(at for at, word, _ in self._node["diary"] if word == "snapshot" and at <= sealed)
            counted = min(member["counted"], member["arrived"])
            self._taken[commit["fragment"]].append(Taken(snapshot, member["arrived"], counted))
        else:
            self._missed[commit["fragment"]].append(sealed)

    def _count(self, begin: float, end: float) -> None:
        for since, until, word, stepped in self._stretches():
            since = max(since, begin)
            until = min(until, end)
            if since >= until:
                continue
            if word == "step":
                for kind, part in self._fate(stepped).items():
                    self.seconds[kind] += part * (until - since)
            else:
                self.waited += until - since
                for start, stop in pairwise([since, *self._changes(since, until), until]):
                    self.seconds[self._why_idle(word, (start + stop) / 2)] += stop - start

    def _stretches(self) -> Iterator[tuple[float, float, str, float]]:
        """Yield each stretch of the diary: its start, its end, its word, and when the next step was complete."""
        stepped = until = float("inf")
        for at, word, _ in reversed(self._node["diary"]):
            yield at, until, word, stepped
            until = at
            if word == "stepped":
                stepped = at

    def _changes(self, since: float, until: float) -> list[float]:
        """Return the times in a stretch at which the reason for waiting may change."""
        times = [commit["t"] for commit in self._commits] + list(self._node["seals"].values())
        times += [at for at, _ in self._node["heights"] + self._node["aborts"]]
        return sorted(at for at in times if since < at < until)

    def _why_idle(self, word: str, now: float) -> str:
        node = self._node
        height = max((height for at, height in node["heights"] if at <= now), default=0)
        ahead = [commit for commit in self._commits if commit["height"] > height]
        is_behind = any(commit["t"] <= now for commit in ahead)
        if word == "dry":
            return "behind" if is_behind else "no_samples"
        sealed = {roster for roster, at in node["seals"].items() if at <= now}
        if any(commit["roster"] in sealed for commit in ahead):
            return "paused"
        if any(roster in sealed and now < at for at, roster in node["aborts"]):
            return "aborted"
        return "behind" if is_behind else "paused"

    def _fate(self, stepped: float) -> defaultdict[str, float]:
        """Divide a step that was complete at ``stepped`` among the kinds."""
        parts = defaultdict[str, float](float)
        # The step ends too late for a roster that is being formed.
        in_time = stepped + self._rules.silence / 5
        for fragment, size in self._sizes.items():
            taken = next((taken for taken in self._taken[fragment] if taken.snapshot >= stepped), None)
            missed = next((at for at in self._missed[fragment] if at > in_time), None)
            if taken is None:
                parts["lost" if missed is None else "behind"] += size
            elif missed is not None and missed < taken.snapshot and self._rules.stale == "shorten":
                parts["behind"] += size
            else:
                parts["merged"] += size * taken.counted
                parts["clipped"] += size * (taken.arrived - taken.counted)
                parts["partial"] += size * (1 - taken.arrived)
        return parts


def real_shares(record: Row) -> dict[str, Row]:
    """Return the share of each kind and of ``waited``: for each node, and weighted by speed for ``all``."""
    found: dict[str, Row] = {}
    overall = defaultdict[str, float](float)
    speed = sum(node["speed"] for node in record["nodes"])
    for node in record["nodes"]:
        ledger = NodeLedger(record, node)
        whole = sum(ledger.seconds.values())
        shares = {kind: seconds / whole for kind, seconds in ledger.seconds.items()}
        shares["waited"] = ledger.waited / whole
        found[node["name"]] = shares
        for kind, share in shares.items():
            overall[kind] += share * node["speed"] / speed
    return found | {"all": dict(overall)}
