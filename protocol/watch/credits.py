"""Counts the tokens that each peer has contributed to a run, for the model card, ``verify`` and the leaderboard.

Nodes prune their commits, so a state folder keeps one running :class:`Tally` for each chain in ``credits.json``.
A :class:`Ledger` moves a tally to another commit, along the commits that the folder stores. Every commit states the
tokens of its whole chain, so a tally shows whether it is complete.
"""

import contextlib
import itertools
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from atoll.protocol.archive.history import HISTORY_FOLDER, STORE_FOLDER
from atoll.protocol.archive.reader import SHORT, Key, Reader, ReadOnlyDisk, read_commit
from atoll.protocol.base.errors import CheckpointError, PeerMisbehaved
from atoll.protocol.membership.names import NAMES_FILE, read_names
from atoll.protocol.rules.counting import work
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.storage.store import read_head
from atoll.protocol.wire.box import box_of_member
from atoll.protocol.wire.messages import Body, Digest, Head, Natural, Peer

CREDITS_FILE = "credits.json"
MAX_CREDITED = 10_000
"""The most contributors in a tally. Those with the fewest tokens are left out."""
MAX_FILE = 1 << 26

Counts = Annotated[dict[Peer, tuple[Natural, Natural]], msgspec.Meta(max_length=MAX_CREDITED)]
"""The tokens and the rounds of each contributor."""


class Credit(NamedTuple):
    """What one peer has contributed."""

    name: str
    tokens: int
    rounds: int


class Place(NamedTuple):
    """A commit in any phase and stage of a run. Height 0 is the start of the chain."""

    chain: Digest
    height: Natural
    short: Annotated[bytes, msgspec.Meta(min_length=SHORT, max_length=SHORT)]

    @classmethod
    def of(cls, chain: bytes, head: Head) -> Place:
        return cls(chain, *Key.of(head.height, head.id))


class Tally(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contributions to a commit and its ancestors, including those in earlier phases."""

    place: Place
    outer_step: Natural
    tokens: Natural
    """The tokens of all contributors together, as the commit states them."""
    counts: Counts = {}

    @classmethod
    def at(cls, chain: bytes, head: Head, tokens: int) -> Tally:
        """Return a tally for a commit of the chain with this run id, in which nothing is counted yet."""
        return cls(Place.of(chain, head), head.outer_step, tokens)

    @property
    def missing(self) -> int:
        """The tokens that are not accounted for. It is 0 if the tally is complete."""
        return abs(self.tokens - sum(tokens for tokens, _ in self.counts.values()))


class Credits(msgspec.Struct):
    """The tallies of some stages by their number, and the names of contributors. A plain run has only stage 0."""

    tallies: dict[int, Tally] = {}
    names: dict[str, str] = {}

    def contributors(self) -> dict[str, Credit]:
        """Return the contributors of all stages together by peer id, those with the most tokens first."""
        found: dict[str, Credit] = {}
        for tally in self.tallies.values():
            for peer, (tokens, rounds) in tally.counts.items():
                name, more, other = found.get(peer) or Credit(self.names.get(peer, ""), 0, 0)
                found[peer] = Credit(name, tokens + more, rounds + other)
        return dict(sorted(found.items(), key=lambda item: (-item[1].tokens, item[0])))

    @property
    def missing(self) -> int:
        """The tokens that are not accounted for."""
        return sum(tally.missing for tally in self.tallies.values())

    @property
    def unnamed(self) -> set[str]:
        """The contributors whose names are unknown."""
        return {peer for tally in self.tallies.values() for peer in tally.counts} - self.names.keys()

    def covers(self, stages: int) -> bool:
        """Return whether all of a run's stages have a complete tally, and none is left over from an earlier time."""
        steps = [tally.outer_step for tally in self.tallies.values()]
        return len(steps) == stages and not self.missing and max(steps) - min(steps) <= 1


def read_credits(folder: Path) -> Credits:
    """Return the credits that a state folder has saved, which are empty if they cannot be read. It may be in use."""
    return Credits(read_tallies(folder), read_names([folder]))


def read_tallies(folder: Path) -> dict[int, Tally]:
    """Like :func:`read_credits`, but without the names."""
    with contextlib.suppress(OSError, ValueError, RecursionError):
        if (path := folder / CREDITS_FILE).is_file() and path.stat().st_size <= MAX_FILE:
            return msgspec.json.decode(path.read_bytes(), type=dict[int, Tally])
    return {}


class SavedCredits:
    """The credits of a state folder for a process that needs them often. A file is read again once it has changed."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._credits = Credits()
        self._versions: dict[str, tuple[int, ...]] = {}

    def read(self) -> Credits:
        """Like :func:`read_credits`. Results share their dictionaries, and must not be modified."""
        # An empty result may come from an error that passes, such as too many open files.
        if self._has_changed(CREDITS_FILE) or not self._credits.tallies:
            self._credits = replace(self._credits, tallies=read_tallies(self._folder))
        if self._has_changed(NAMES_FILE) or not self._credits.names:
            self._credits = replace(self._credits, names=read_names([self._folder]))
        return self._credits

    def _has_changed(self, name: str) -> bool:
        version: tuple[int, ...] = ()
        with contextlib.suppress(OSError):
            found = (self._folder / name).stat()
            version = found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
        before = self._versions.get(name, ())
        self._versions[name] = version
        return version != before


class Ledger:
    """Counts contributions in the commits that a state folder stores. No file is changed, and methods block.

    Args:
        folder: The state folder, which may be in use, or None for a peer that stores no commits.
        phases: The phases of the run.
    """

    def __init__(self, folder: Path | None, phases: Iterable[Phase]) -> None:
        self._folder = folder
        self._chains = {chain.run_id: chain for phase in phases for chain in phase.manifest.chains}

    def newest(self, phase: Phase, stage: int, known: Tally | None) -> Tally | None:
        """Return ``known`` moved to the newest state of a stage, or None if the folder has no state of it."""
        if phase.state == "running" and (disks := self._disks(chain := phase.manifest.chains[stage])):
            try:
                head = read_head(disks[-1])
            except OSError, CheckpointError:
                pass  # The chain has no commit here yet.
            else:
                if known is not None and known.place == Place.of(chain.run_id, head):
                    return known
                body = self._body(Place.of(chain.run_id, head))
                return None if body is None else self.move(Tally.at(chain.run_id, head, body.tokens), known)
        base = phase.bases[stage] if phase.bases else None
        return None if base is None else self.move(Tally.at(base.chain, base.head, base.tokens), known)

    def has(self, place: Place) -> bool:
        """Return whether a place is a stored commit or the start of a known chain."""
        return place.chain in self._chains and self._step(place)[0] is not None

    def count(self, goal: Tally, known: Tally | None) -> Tally:
        """Like :meth:`move`, but count all stored commits again if that gives a more complete result."""
        moved = self.move(goal, known)
        return min(moved, self.move(goal, None), key=lambda one: one.missing) if known and moved.missing else moved

    def move(
        self,
        goal: Tally,
        known: Tally | None,
        limit: int | None = None,
        on_gap: Callable[[Place], None] = lambda place: None,
    ) -> Tally:
        """Return ``goal`` with its counts, which are incomplete if commits are missing.

        The commits from ``known`` down to the common ancestor, which a fork or a rewind has abandoned, are taken back.
        Those from there up to ``goal`` are added.

        Args:
            goal: The commit. Its counts are not used.
            known: A tally at any commit of the same stage.
            limit: The most commits to read. If more are needed, the result has no counts.
            on_gap: Called with the highest commit of each stretch that should have been added, but is not stored.
        """
        if known is not None and known.place == goal.place:
            return replace(goal, counts=known.counts)
        ours = goal.place if goal.place.chain in self._chains else None
        theirs = known.place if known is not None and known.place.chain in self._chains else None
        kept, added = dict(known.counts) if known and ours and theirs else {}, dict[str, tuple[int, int]]()
        for done in itertools.count():
            if ours is None or ours == theirs:
                break
            if done == limit:
                return replace(goal, counts={})
            if theirs is not None and self._order(theirs) >= self._order(ours):
                members, theirs = self._step(theirs)
                if members is None or theirs is None:
                    kept, theirs = {}, None
                else:
                    _add(kept, {peer: (-tokens, -1) for peer, tokens in members.items()})
            else:
                members, parent = self._step(ours)
                if members is None:
                    on_gap(ours)
                ours = self._below_gap(ours, theirs) if members is None else parent
                _add(added, {peer: (tokens, 1) for peer, tokens in (members or {}).items()})
        _add(kept, added)
        return replace(goal, counts=dict(sorted(kept.items(), key=lambda item: (-item[1][0], item[0]))[:MAX_CREDITED]))

    def _order(self, place: Place) -> tuple[int, int]:
        return self._chains[place.chain].phase, place.height

    def _step(self, place: Place) -> tuple[dict[str, int] | None, Place | None]:
        """Return the tokens of a commit's contributors, or None if it is not stored, and the place before it."""
        chain = self._chains[place.chain]
        if not place.height:
            base = chain.bases[chain.index] if chain.bases else None
            return {}, None if base is None else Place.of(base.chain, base.head)
        if (body := self._body(place)) is None:
            return None, None
        credited: Counter[str] = Counter()
        for member, tokens in zip(body.roster.members, work.credited(body, chain), strict=True):
            credited[box_of_member(member)] += tokens
        return dict(+credited), Place(place.chain, *Key.before(body))

    def _below_gap(self, place: Place, known: Place | None) -> Place:
        """Return where to go on below a missing commit: at a known tally or a stored commit, whichever is higher."""
        lower = Reader(self._disks(self._chains[place.chain]), place.chain).below(place.height)
        is_higher = known is not None and known.chain == place.chain and known.height >= lower.height
        return known if known is not None and is_higher else Place(place.chain, *lower)

    def _body(self, place: Place) -> Body | None:
        stored = read_commit(self._disks(self._chains[place.chain]), place.chain, Key(place.height, place.short))
        with contextlib.suppress(PeerMisbehaved):
            return None if stored is None else stored.commit().body
        return None

    def _disks(self, chain: Manifest) -> list[ReadOnlyDisk]:
        names = () if self._folder is None else (HISTORY_FOLDER, STORE_FOLDER)
        return [ReadOnlyDisk(Path(self._folder or "", chain.subfolder, name)) for name in names]


def _add(counts: dict[str, tuple[int, int]], more: dict[str, tuple[int, int]]) -> None:
    for peer, (tokens, rounds) in more.items():
        before = counts.pop(peer, (0, 0))
        if before[0] + tokens > 0:
            counts[peer] = before[0] + tokens, max(before[1] + rounds, 0)
