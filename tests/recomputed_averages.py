"""The averages of commits, computed again from what their contributors kept
(:mod:`atoll.node.runtime.contribution_log`).

Each averaged chunk is made anew of exactly the contributions that its commit names, through the protocol's own codec
and in the order in which its reducer added them, so that it must come out bit for bit; and beside that in float64 by
formulas that share nothing with it but the decoding (:mod:`.simulated.merged`), within the codec's error.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import permutations
from pathlib import Path

import numpy as np

from atoll.node.runtime.contribution_log import SUFFIX
from atoll.protocol.averaging.aggregators import aggregator
from atoll.protocol.base.errors import NonFinite, PeerMisbehaved
from atoll.protocol.codecs import MAX_MAGNITUDE, averages_codec, get_codec
from atoll.protocol.rules.attestation import detach
from atoll.protocol.rules.averaged_chunk import ATTESTED, hash_chunk, pack, unpack
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Commit, decode, hash_of

from .simulated.merged import expected
from .support.kept_contributions import Kept, read

SEARCHED = 4
"""Contributions whose orders are all tried where no reducer has left word of the one that it took."""


def read_commit(path: Path) -> tuple[Commit, list[bytes]]:
    """A file of a node's commit log; its form is described in atoll.protocol.storage.commit_log."""
    data = path.read_bytes()
    _, size, count = struct.unpack_from(">8sII", data)
    lengths = struct.unpack_from(f">{count}I", data, 16)
    at = 16 + 4 * count
    commit = decode(data[at : at + size], Commit)
    at += size
    chunks = []
    for length in lengths:
        chunks.append(data[at : at + length])
        at += length
    return commit, chunks


@dataclass
class Found:
    """What came of it. ``wrong``: a sentence for each chunk that is not the mean of what its contributors sent."""

    wrong: list[str] = field(default_factory=list)
    commits: int = 0
    exact: int = 0
    """Chunks that came out bit for bit in the order that their reducer kept."""
    searched: int = 0
    """The same in one of all orders, where no reducer's word of it was left."""
    near: int = 0
    """Chunks of too many contributions for that: within the codec's error of the mean in float64."""
    empty: int = 0
    """Chunks that nobody contributed to."""
    contributions: int = 0
    bytes: int = 0
    """Of the contributions that were kept."""

    def figures(self) -> dict[str, int]:
        return {name: value for name, value in vars(self).items() if name != "wrong"}


class Means:
    """Judges the commits of one run. folder: where the files of all its nodes lie."""

    def __init__(self, manifest: Manifest, folder: Path) -> None:
        self._manifest = manifest
        self._layout = manifest.layout
        self._codec = get_codec(manifest.codec.format)
        self._averages = averages_codec(manifest.codec.format)
        self._files: dict[str, list[Path]] = {}
        for path in folder.rglob(f"*{SUFFIX}"):
            self._files.setdefault(path.name.split("-")[1], []).append(path)

    def judge(self, commits: Iterable[tuple[Commit, Sequence[bytes]]]) -> Found:
        """Commits with their averaged chunks, of any order and on any chain."""
        found = Found()
        for commit, chunks in commits:
            if not commit.body.chunks:
                continue
            found.commits += 1
            said = f"commit of round {commit.body.round}"
            found.wrong += [f"{said}: {what}" for what in self._commit(commit, chunks, found)]
        return found

    def kept_of(self, commit: Commit) -> dict[str, Kept]:
        """By peer: what it kept of the roster."""
        roster = hash_of(commit.body.roster)
        found = {}
        for path in self._files.get(roster.hex()[:16], []):
            kept = read(path)
            if kept is not None and kept.stated.roster == roster:
                found[kept.stated.peer] = kept
        return found

    def _commit(self, commit: Commit, chunks: Sequence[bytes], found: Found) -> Iterator[str]:
        body = commit.body
        members, kept = body.roster.members, self.kept_of(commit)
        orders: dict[bytes, list[int]] = {}
        for number, member in enumerate(members):
            mine = kept.get(member.peer)
            if mine is None:
                continue
            orders |= mine.averaged
            sent = sum(map(len, mine.sent.values()))
            found.contributions += sent > 0
            found.bytes += sum(len(version) for versions in mine.sent.values() for version in versions)
            yield from (f"member {number} {what}" for what in self.stated(commit, number, mine))
        for index, (entry, chunk) in enumerate(zip(body.chunks, chunks, strict=True)):
            inside = members_in(entry.contributors, len(members))
            payloads = {}
            for number in inside:
                mine = kept.get(members[number].peer)
                versions = mine.sent.get(index, []) if mine is not None else []
                if len(versions) == 1:
                    payloads[number] = versions[0]
                else:
                    what = f"{len(versions)} versions" if versions else "nothing"
                    yield f"chunk {index} names member {number}, which has sent {what} of it"
            if len(payloads) < len(inside):
                continue
            if hash_chunk(chunk) != entry.hash:
                yield f"chunk {index} is not the one that is named"
                continue
            try:
                yield from self._chunk(commit, index, chunk, payloads, orders.get(entry.hash), found)
            except PeerMisbehaved as error:
                yield f"chunk {index}: {error}"
        try:
            yield from self._in_float64(commit, chunks, kept)
        except PeerMisbehaved as error:
            yield f"what cannot be decoded: {error}"

    def stated(self, commit: Commit, number: int, mine: Kept) -> Iterator[str]:
        """What a member stands in the roster with must be what it had frozen."""
        member, rules = commit.body.roster.members[number], self._manifest.round
        if mine.stated.nonce != member.nonce:
            yield "is another process than the one that kept this"
        tokens, steps, cap = mine.stated.tokens, mine.stated.steps, rules.weight_cap
        if rules.stale == "discount" and member.weight:
            age = min(range(1, 100), key=lambda age: abs(min(mine.stated.tokens // age, cap) - member.weight))
            tokens, steps = tokens // age, max(steps // age, 1)
        if tokens > cap:  # of what is above it, the steps that as many tokens took
            tokens, steps = cap, -(-steps * cap // tokens)
        if member.weight != (0 if commit.body.roster.leases else tokens):
            yield f"has the weight {member.weight}, and had frozen {mine.stated.tokens} tokens"
        elif member.weight and member.steps != steps:
            yield f"states {member.steps} steps, and had frozen {mine.stated.steps}"

    def _chunk(
        self,
        commit: Commit,
        index: int,
        chunk: bytes,
        payloads: dict[int, bytes],
        order: list[int] | None,
        found: Found,
    ) -> Iterator[str]:
        inside = list(payloads)
        if self._manifest.ruleset.is_checked:
            chunk = bytes([chunk[0] - ATTESTED]) + chunk[1 : detach(chunk)[0]]
            order = order if inside else None  # A reducer discards an average of too few members.
        if order is not None and sorted(order) != inside:
            yield f"chunk {index} names {inside}, its reducer has added {order}"
        elif not inside:
            found.empty += 1
            if chunk != self.averaged(commit, index, payloads, ()):
                yield f"chunk {index} has no contributors, and is not empty"
        elif order is not None:
            found.exact += 1
            if chunk != self.averaged(commit, index, payloads, order):
                yield f"chunk {index} is not the mean of {inside} in its reducer's order"
        elif len(inside) <= SEARCHED:
            found.searched += 1
            if all(chunk != self.averaged(commit, index, payloads, tried) for tried in permutations(inside)):
                yield f"chunk {index} is not the mean of {inside} in any order"
        else:
            found.near += 1

    def averaged(self, commit: Commit, index: int, payloads: dict[int, bytes], order: Sequence[int]) -> bytes:
        """The averaged chunk that a reducer makes of these contributions in that order."""
        body = commit.body
        members, merging = body.roster.members, self._manifest.merging.of(body.fragment)
        inside = sorted(order)
        merger = aggregator(merging, self._codec, self._layout.wire(body.fragment, body.roster.rank), members)
        for number in order:
            merger.add(number, index, payloads[number])
        merged = merger.finish(index, inside)
        contributors = sum(1 << number for number in inside).to_bytes((len(members) + 7) // 8, "little")
        weight_of_all = merging.total(members, inside)
        payload: bytes | bytearray | memoryview = b""
        if (total := merged.values) is not None:
            try:
                payload = self._averages.encode(total)
            except NonFinite:
                payload = self._averages.encode(np.clip(total, -MAX_MAGNITUDE, MAX_MAGNITUDE))
        return pack(index, contributors, weight_of_all, payload, merged.norms, merged.clipped)

    def _in_float64(self, commit: Commit, chunks: Sequence[bytes], kept: dict[str, Kept]) -> Iterator[str]:
        """The mean by numpy alone, of what the contributions decode to, and the averages within the codec's error of
        it. Where tensors are merged by norms and directions what is averaged is another thing, and that is left to
        the sums above."""
        body = commit.body
        if self._manifest.merging.part is not None:
            return
        wire = self._layout.wire(body.fragment, body.roster.rank)
        size = max((wire.span(index).stop for index in range(wire.count)), default=0)
        brought: list[np.ndarray | None] = []
        for member in body.roster.members:
            mine, values = kept.get(member.peer), np.zeros(size, np.float32)
            for index, versions in (mine.sent if mine is not None else {}).items():
                span = wire.span(index)
                self._codec.decode(versions[0], span.stop - span.start, values[span])
            brought.append(values)
        for index, (mean, magnitude) in enumerate(expected(body, self._manifest, brought)):
            averaged = unpack(chunks[index], None, self._manifest.round.robust)
            if not averaged.weight:
                continue
            values = np.empty(len(mean), np.float32)
            self._averages.decode(averaged.payload, len(values), values)
            largest = float(np.abs(mean).max())
            # What float32 sums round off is a share of the magnitudes that are added.
            allowed = self._averages.error(largest) + magnitude * (len(body.roster.members) + 3) * 2.0**-24
            error = np.abs(values - mean)
            if (error > allowed).any():
                worst = int(np.argmax(error - allowed))
                yield f"chunk {index} is {error[worst]:.3g} off the mean, {allowed[worst]:.3g} at most"
