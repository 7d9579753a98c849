"""Verifies a run's history: the signatures and links of its commits, and the states that their averages lead to."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np
from blake3 import blake3

from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.errors import NonFinite, PeerMisbehaved, StateError
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.commits import check_body, check_child, position_of, verify_commit
from atoll.protocol.rules.counting.work import credited
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.log_reader import position_before
from atoll.protocol.sync.messages import PAGE_COMMITS
from atoll.protocol.wire.anchor import Anchor
from atoll.protocol.wire.box import box_of_member
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import NO_DIGEST, Body, Head, hash_of, head_of
from atoll.protocol.wire.transition import Base

from .influence import Influence
from .reader import Key, Stored

Part = Literal["commit", "averages", "checkpoint", "state", "transition", "anchor", "proof", "audit"]
OnProgress = Callable[[str, int, int], None]
"""Called with the phase (``files``, ``signatures`` or ``replay``), the work done, and the total."""
START = Key.of(0, NO_DIGEST)
MAX_PROBLEMS = 1000
"""The number of problems after which no more commits are read, so that a peer cannot send invalid ones for ever."""


@dataclass(frozen=True)
class Problem:
    """Something that failed verification."""

    height: int
    commit: str
    """The first 16 hex digits of the commit's id."""
    part: Part
    message: str
    outer_step: int | None = None
    """The outer step after the commit, if the commit, its child or an anchor shows it."""

    @classmethod
    def at(cls, key: Key, part: Part, message: str) -> Problem:
        return cls(key.height, key.short.hex(), part, message)


class CheckedAnchor(NamedTuple):
    """The run's newest anchor, compared with the verified commits."""

    anchor: Anchor
    is_held: bool | None
    """Whether the head descends from the anchored commit, or None if commits between them are missing."""


class LaterHead(NamedTuple):
    """A peer's head that is beyond the newest commit of the verified history."""

    head: Head
    peer: str
    is_confirmed: bool
    """Whether the peer has shown the signed commit. Otherwise only its record claims it."""


@dataclass
class Report:
    """The result of a verification. Ranges are lists of the first and last height, in ascending order."""

    head: Head | None = None
    """The newest valid commit."""
    tokens: int = 0
    """The tokens that the whole chain has averaged, according to the head."""
    signed: list[list[int]] = field(default_factory=list)
    """The valid commits that a majority of their roster has signed."""
    unsigned: list[list[int]] = field(default_factory=list)
    """The valid commits whose votes are not stored. The hash in the next commit confirms each of them."""
    missing: list[list[int]] = field(default_factory=list)
    """The commits that are not stored or are invalid."""
    replayed: list[list[int]] = field(default_factory=list)
    """The commits whose averages were applied to the state that they attest."""
    digest: str | None = None
    """The state digest after the head, if the replay reached it."""
    checkpoints: list[int] = field(default_factory=list)
    """The heights of the checkpoints that match the digest that the next commit attests."""
    contributors: Counter[str] = field(default_factory=Counter)
    """The averaged tokens of each peer in the valid commits."""
    problems: list[Problem] = field(default_factory=list)
    first_steps: dict[str, int] = field(default_factory=dict)
    """For each member of a valid commit with averages, the outer step before the first such commit."""
    boxes: dict[str, str] = field(default_factory=dict)
    """Under which id each member is counted: that of its box, or else its own."""
    influence: Influence = field(default_factory=Influence)
    """How much of each contributor's work has entered the model."""
    anchor: CheckedAnchor | None = None
    later: LaterHead | None = None

    def miss_up_to(self, height: int) -> None:
        """Count the commits above the head as missing, up to one that is known to exist."""
        lowest = (self.head.height if self.head else 0) + 1
        if self.missing and self.missing[-1][0] == lowest:
            self.missing[-1][1] = max(self.missing[-1][1], height)
        elif height >= lowest:
            self.missing.append([lowest, height])

    @property
    def is_complete(self) -> bool:
        """Whether every commit from the first to the head was checked."""
        return self.head is not None and not self.missing

    def to_json(self) -> dict[str, Any]:
        head, checked, later = self.head, self.anchor, self.later
        contributors = [
            {"peer": peer, "tokens": tokens, "first_step": self.first_steps.get(peer)}
            for peer, tokens in self.contributors.most_common()
        ]
        return {
            "ok": not self.problems,
            "complete": self.is_complete,
            "head": head and _head(head),
            "anchor": checked and _head(checked.anchor.head) | {"held": checked.is_held},
            "later_head": later and _head(later.head) | {"peer": later.peer, "confirmed": later.is_confirmed},
            "tokens": self.tokens,
            "signed": self.signed,
            "unsigned": self.unsigned,
            "missing": self.missing,
            "replayed": self.replayed,
            "digest": self.digest,
            "checkpoints": self.checkpoints,
            "contributors": contributors,
            "problems": [asdict(problem) for problem in self.problems],
        }


def _head(head: Head) -> dict[str, Any]:
    return {"id": head.id.hex(), "height": head.height, "outer_step": head.outer_step}


class Source(Protocol):
    """An unverified history: a :class:`~.folder.LocalHistory` or a :class:`~.transfer.RemoteHistory`."""

    async def index(self) -> tuple[Key, list[Key]]:
        """Return the head and the commits that have a checkpoint."""

    async def commits(self, key: Key, count: int) -> list[Stored]:
        """Return up to ``count`` commits from ``key`` downwards, or none if nothing is stored there or below."""

    async def averages(self, key: Key, body: Body) -> list[bytes] | None:
        """Return a commit's averaged chunks, or None if they are not stored."""

    async def checkpoint(self, key: Key, on_blob: Callable[[int, bytes], None]) -> bool:
        """Pass each blob of a checkpoint to ``on_blob`` with its index. Returns False if it is no longer stored."""

    async def initial(self) -> GlobalState | None:
        """Return the initial state, or None if it is not stored."""

    async def damage(self, on_progress: Callable[[int, int], None]) -> list[Problem]:
        """Check the stored files against their own hashes, including those that the replay will not read."""


class _ValidCommit(NamedTuple):
    """What the replay needs to know about a valid commit."""

    key: Key
    id: bytes
    parent: bytes
    state: bytes


async def inline(function: Callable[..., Any], /, *args: Any) -> Any:
    """Call a function on the event loop, and then let the loop handle signals."""
    result = function(*args)
    await asyncio.sleep(0)
    return result


class Verifier:
    """Verifies the history of one run once. It holds one state and one commit's averages in memory at a time.

    Args:
        manifest: The run's manifest.
        signer: Verifies signatures.
        source: The history.
        initial: Builds the initial state if the source has none, or returns None.
        offload: Runs CPU-heavy functions, such as ``Transport.offload``.
        on_progress: Receives the progress.
    """

    def __init__(
        self,
        manifest: Manifest,
        signer: Signer,
        source: Source,
        *,
        initial: Callable[[], GlobalState | None] = lambda: None,
        offload: Callable[..., Awaitable[Any]] = inline,
        on_progress: OnProgress = lambda phase, done, total: None,
    ) -> None:
        self._manifest = manifest
        self._layout = manifest.layout
        self._signer = signer
        self._source = source
        self._initial = initial
        self._offload = offload
        self._on_progress = on_progress
        self._report = Report()
        self._links: list[_ValidCommit] = []
        """The valid commits, newest first."""
        self._child: Body | None = None
        """The last commit that was checked, if it is valid."""
        self._outer_steps: dict[Key, int] = {}
        """The outer step after each valid commit, after its parent, and after the anchored commit."""

    async def run(self, *, replay: bool = True, end: Base | None = None, anchor: Anchor | None = None) -> Report:
        """Verify the history.

        Args:
            replay: Whether averages and checkpoints are checked too.
            end: The base of a later phase in this chain. It is checked, and the commits after it are left out.
            anchor: The chain's newest anchor, whose signature has been verified.

        Raises:
            TransportError: The peer that serves the history fails.
        """
        report = self._report
        head, checkpoints = await self._source.index()
        head = head if end is None else Key.of(end.head.height, end.head.id)
        if replay:
            for problem in await self._source.damage(lambda done, total: self._on_progress("files", done, total)):
                self._note(problem)
        await self._check_chain(head)
        if replay:
            await self._replay(set(checkpoints))
        if end is not None and (fault := self._why_no_base(end)):
            self._note(Problem.at(head, "transition", f"the next phase starts from {fault}"))
        if anchor is not None:
            self._check_anchor(anchor)
        report.problems = sorted(map(self._with_outer_step, report.problems), key=lambda problem: problem.height)
        return report

    def _with_outer_step(self, problem: Problem) -> Problem:
        key = Key(problem.height, bytes.fromhex(problem.commit))
        return replace(problem, outer_step=self._outer_steps.get(key))

    def _check_anchor(self, anchor: Anchor) -> None:
        wanted, ancestors = anchor.head, dict[int, bytes]()
        for link in self._links:
            if ancestors and ancestors.get(link.key.height) != link.id:
                break  # Below a gap, a stored commit may belong to another fork.
            ancestors |= {link.key.height: link.id, link.key.height - 1: link.parent}
        is_held = ancestors[wanted.height] == wanted.id if wanted.height in ancestors else None
        self._report.anchor = CheckedAnchor(anchor, is_held)
        self._report.miss_up_to(wanted.height)
        self._outer_steps.setdefault(Key.of(wanted.height, wanted.id), wanted.outer_step)
        if is_held is False:
            message = f"it is anchored, but this chain has the commit {ancestors[wanted.height].hex()[:16]} instead"
            self._note(Problem.at(Key.of(wanted.height, wanted.id), "anchor", message))

    def _why_no_base(self, base: Base) -> str:
        """Return how a base contradicts the verified chain, or an empty string."""
        report, start = self._report, self._manifest.start
        head, tokens, digest = report.head, report.tokens, report.digest
        if not base.head.height:
            head, tokens, digest = start.head, start.tokens, self._manifest.state.theta0
        elif head is None or head.id != base.head.id:
            return ""  # The commit is reported as missing.
        if (head, tokens) != (base.head, base.tokens):
            return "another outer step or number of tokens than this commit has"
        return "" if digest in (None, base.digest.hex()) else "another state than this commit leads to"

    def _note(self, problem: Problem) -> None:
        known = ((other.height, other.commit, other.part) for other in self._report.problems)
        if (problem.height, problem.commit, problem.part) not in known:
            self._report.problems.append(problem)

    # --- commits

    async def _check_chain(self, head: Key) -> None:
        key, signed = head, set[int]()
        while key.height > 0 and len(self._report.problems) < MAX_PROBLEMS:
            if not (page := await self._source.commits(key, PAGE_COMMITS)):
                break
            for stored in page:
                if stored.key.height > key.height:
                    raise PeerMisbehaved("a page of commits that does not descend")
                body = await self._offload(self._check_commit, stored)
                key = Key.before(body) if body is not None else Key(stored.key.height - 1, START.short)
                if body is not None and stored.is_signed:
                    signed.add(body.height)
            if body is None:
                key = await self._below(page[-1].key)
            self._on_progress("signatures", head.height - key.height, head.height)
        valid, report = {link.key.height for link in self._links}, self._report
        report.signed, report.unsigned = as_ranges(signed), as_ranges(valid - signed)
        edges = [0, *sorted(valid), head.height + 1]
        report.missing = [[low + 1, high - 1] for low, high in pairwise(edges) if high - low > 1]

    async def _below(self, key: Key) -> Key:
        """Return the commit with which the source continues after an invalid one."""
        lower = [stored.key for stored in await self._source.commits(key, 2) if stored.key.height < key.height]
        return lower[0] if lower else START

    def _check_commit(self, stored: Stored) -> Body | None:
        """Check a commit and its link to the one above it. Returns its body, or None if it cannot be trusted."""
        child, self._child = self._child, None
        manifest, layout, report = self._manifest, self._layout, self._report
        try:
            commit = stored.commit()
            body, commit_id = commit.body, hash_of(commit.body)
            if stored.is_signed:
                verify_commit(commit, manifest, layout, self._signer)
            else:
                check_body(body, manifest, layout)
            before = position_before(body, manifest, layout)
            check_child(body, before, manifest, layout)
            is_linked = child is not None and child.height == body.height + 1
            if child is not None and is_linked:
                if child.parent != commit_id:
                    raise PeerMisbehaved("it is not the parent of the next commit")
                check_child(child, position_of(body, commit_id), manifest, layout)
        except PeerMisbehaved as error:
            self._note(Problem.at(stored.key, "commit", str(error)))
            return None
        if not stored.is_signed and not is_linked:
            return None  # Nothing vouches for this body.
        if report.head is None:
            report.head, report.tokens = head_of(body, commit_id), body.tokens
        for member, tokens in zip(body.roster.members, credited(body, manifest), strict=True):
            box = report.boxes[member.peer] = box_of_member(member)
            report.contributors[box] += tokens
            if body.chunks:
                report.first_steps[box] = before.head.outer_step
        report.influence.add(body, before.head.outer_step, manifest)
        self._links.append(_ValidCommit(stored.key, commit_id, body.parent, body.state))
        self._outer_steps[stored.key] = body.outer_step
        self._outer_steps[Key.before(body)] = before.head.outer_step
        self._child = body
        return body

    # --- states

    async def _replay(self, checkpoints: set[Key]) -> None:
        """Apply every commit for which a state and the averages are available, in ascending order."""
        replica: Replica | None = None
        replayed: set[int] = set()
        for done, link in enumerate(reversed(self._links)):
            self._on_progress("replay", done, len(self._links))
            before = Key.of(link.key.height - 1, link.parent)
            if replica is not None and replica.position.head.id != link.parent:
                replica = None
            if replica is not None and await self._offload(replica.state.digest) != link.state:
                self._note(Problem.at(link.key, "state", "it attests another state than the replay up to it gives"))
                replica = None
            is_start = before in checkpoints or (before == START and replica is None)
            if replica is None and not is_start:
                continue
            body = await self._body(link)
            if is_start:
                # With a replica at hand, the checkpoint is only hashed, so that one state is in memory at a time.
                state = await self._state_at(before, link.state, is_needed=replica is None)
                if state is not None and body is not None:
                    position = position_before(body, self._manifest, self._layout)
                    codec = get_codec(self._manifest.codec.format)
                    replica = await self._offload(Replica, self._manifest, self._layout, codec, state, position)
            if replica is not None and body is not None and await self._apply(replica, link, body):
                replayed.add(body.height)
            else:
                replica = None
        self._report.replayed = as_ranges(replayed)
        if replica is not None:
            digest = await self._offload(replica.state.digest)
            self._report.digest = digest.hex()
            if self._links[0].key in checkpoints:
                await self._state_at(self._links[0].key, digest, is_needed=False)
        self._on_progress("replay", len(self._links), len(self._links))

    async def _body(self, link: _ValidCommit) -> Body | None:
        """Read a verified commit again. Returns None if a running peer has pruned it meanwhile."""
        for stored in await self._source.commits(link.key, 1):
            if stored.key == link.key and stored.data and hash_of(body := stored.commit().body) == link.id:
                return body
        return None

    async def _state_at(self, key: Key, digest: bytes, *, is_needed: bool) -> GlobalState | None:
        """Check the stored state after a commit against ``digest``, and return it if it is needed and intact."""
        layout = self._layout
        state: GlobalState | None = None
        hashes: dict[int, bytes] = {}

        def on_blob(index: int, blob: bytes) -> None:
            hashes[index] = blake3(blob).digest()
            if state is not None:
                state.set_blob(index, blob)

        try:
            if key == START:
                state = await self._source.initial() or await self._offload(self._initial)
                if state is not None and await self._offload(state.digest) != digest:
                    raise StateError("the initial weights do not match the digest in the manifest")
                return state
            if is_needed:
                state = GlobalState.fresh(layout, np.empty(layout.parameters, np.float32))
            if not await self._source.checkpoint(key, on_blob):
                return None
            if GlobalState.digest_of(layout, [hashes[index] for index in sorted(hashes)]) != digest:
                raise StateError("it does not match the state digest that the chain attests")
        except (PeerMisbehaved, StateError) as error:
            self._note(Problem.at(key, "checkpoint", str(error)))
            return None
        self._report.checkpoints.append(key.height)
        return state

    async def _apply(self, replica: Replica, link: _ValidCommit, body: Body) -> bool:
        """Apply one commit, and return False if its averages are missing or invalid."""
        chunks = await self._source.averages(link.key, body) if body.chunks else []
        if chunks is None:
            return False
        try:
            await self._offload(check_hashes, body, chunks)
            if body.roster.rank != replica.rank:
                raise PeerMisbehaved(f"its rank is {body.roster.rank}, expected {replica.rank}")
            await self._offload(replica.apply, body, link.id, chunks)
        except (PeerMisbehaved, NonFinite) as error:
            self._note(Problem.at(link.key, "averages", str(error)))
            return False
        return True


def check_hashes(body: Body, chunks: list[bytes]) -> None:
    """Raise :class:`PeerMisbehaved` unless every averaged chunk has the hash that the commit lists."""
    for index, (entry, chunk) in enumerate(zip(body.chunks, chunks, strict=True)):
        if blake3(chunk).digest() != entry.hash:
            raise PeerMisbehaved(f"averaged chunk {index} does not match its hash")


def as_ranges(heights: set[int]) -> list[list[int]]:
    """Return the first and the last number of each consecutive range, in ascending order."""
    found: list[list[int]] = []
    for height in sorted(heights):
        if found and found[-1][1] == height - 1:
            found[-1][1] = height
        else:
            found.append([height, height])
    return found
