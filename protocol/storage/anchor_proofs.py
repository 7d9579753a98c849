"""Stores the organiser's newest anchor, tracks which commits descend from it, and keeps the proof of that descent.

A commit's id is the hash of its body, and each body names its parent. The chain of bodies down to the anchored commit
therefore proves descent without trusting anyone. The commit log holds only recent commits, so the bodies between the
anchor and the log are kept in a separate folder, without their averages, and are served to new peers.

The file ``anchor`` holds the owner's anchor, the ids in :attr:`Lineage._roots`, any delegated anchor and a hash. Each
``lineage/<height>-<id>.body`` holds one body as it was signed, named by its hash. Methods may be called from any
thread.
"""

import contextlib
import threading
from collections.abc import Callable, Sequence
from typing import Annotated, NamedTuple

import msgspec
from blake3 import blake3

from atoll.protocol.base.disk import Disk
from atoll.protocol.base.errors import AtollError, PeerMisbehaved
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.anchor import Anchor, SignedAnchor, Verifier, newer, open_anchor, peek
from atoll.protocol.wire.delegation import SignedDelegated, open_delegated, peek_delegated
from atoll.protocol.wire.messages import Body, Digest, decode

from .commit_log import LogEntry, set_aside

ANCHOR_FILE = "anchor"
MAX_LINEAGE = 1 << 14
"""Maximum number of bodies to keep."""
MAX_LINEAGE_BYTES = 64 << 20
"""Maximum total bytes of those bodies. Beyond either limit the oldest go, and new peers can no longer get the proof."""
MAX_ROOTS = 64
"""Maximum number of chains that are remembered as descending from the anchor after their proof was removed."""
_HASH = 32


class _Kept(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    signed: SignedAnchor
    roots: Annotated[list[Digest], msgspec.Meta(max_length=MAX_ROOTS)]
    delegated: SignedDelegated = b""


class _IndexEntry(NamedTuple):
    """The index entry of a body on disk."""

    height: int
    parent: bytes
    name: str
    size: int


def _read_kept(disk: Disk) -> _Kept:
    data = disk.read(ANCHOR_FILE)
    if blake3(data[:-_HASH]).digest() != data[-_HASH:]:
        raise PeerMisbehaved("the hash does not match")
    return decode(data[:-_HASH], _Kept)


def read_anchor(disk: Disk, verifier: Verifier, chain: Manifest) -> Anchor | None:
    """Return the anchor in force that a store holds, if any, after verifying the signatures of both kinds.

    Raises:
        OSError: The file cannot be read.
        PeerMisbehaved: It is damaged, or an anchor in it is invalid.
    """
    if disk.size(ANCHOR_FILE) < 0:
        return None
    kept, run, owner = _read_kept(disk), chain.run_id, chain.owner
    anchor = open_anchor(kept.signed, verifier, run, owner) if kept.signed else None
    if not kept.delegated:
        return anchor
    other = open_delegated(kept.delegated, verifier, run, owner, whole=chain.first.run_id).anchor
    return other if newer(other, anchor) else anchor


class Lineage:
    """The anchor stored on one disk, and the commits that are known to descend from it.

    Args:
        disk: The state folder.
        log: Returns all logged commits. It is called each time they are needed, because the log keeps growing.
        warn: Called with a message for each damaged file, and when the proof is getting too long to keep.
    """

    def __init__(self, disk: Disk, log: Callable[[], Sequence[LogEntry]], warn: Callable[[str], None]) -> None:
        self._disk = disk
        self._log = log
        self._warn = warn
        self._guard = threading.RLock()
        self.anchor: Anchor | None = None
        """The newer of the owner's anchor and the delegated one."""
        self.signed = b""
        """The owner's newest anchor in wire format."""
        self.delegated = b""
        """The newest delegated anchor in wire format."""
        self._roots: list[bytes] = []
        """One commit per chain that was known to descend from the anchor when the bodies below it were removed."""
        self._bodies: dict[bytes, _IndexEntry] = {}
        self._above: set[bytes] = set()
        """The anchored commit and its known descendants."""
        self._unlogged: dict[bytes, tuple[int, bytes]] = {}
        """Height and parent of the commits that this process has seen but could not write to disk."""
        self._told = False
        self._read()
        self.rebuild()

    def _read(self) -> None:
        if self._disk.size(ANCHOR_FILE) >= 0:
            try:
                kept = _read_kept(self._disk)
                anchor = peek(kept.signed) if kept.signed or not kept.delegated else None
                if kept.delegated and newer(other := peek_delegated(kept.delegated).anchor, anchor):
                    anchor = other
                self.anchor, self.signed, self._roots, self.delegated = anchor, kept.signed, kept.roots, kept.delegated
            except (OSError, PeerMisbehaved) as error:
                set_aside(self._disk, ANCHOR_FILE, str(error), self._warn)
        for name in self._disk.names("lineage"):
            try:
                data = self._disk.read(name)
                body, body_id = decode(data, Body), blake3(data).digest()
                if name != _name_of(body.height, body_id):
                    raise PeerMisbehaved("the hash does not match")
            except (OSError, PeerMisbehaved) as error:
                set_aside(self._disk, name, str(error), self._warn)
            else:
                self._bodies[body_id] = _IndexEntry(body.height, body.parent, name, len(data))

    def save(self) -> None:
        """Write the anchor to disk. Raises one of :data:`~atoll.protocol.base.disk.REFUSED` if the write fails."""
        with self._guard:
            # Without a delegated anchor the file has two fields.
            data = msgspec.msgpack.encode([self.signed, self._roots, *([self.delegated] if self.delegated else [])])
        self._disk.write(ANCHOR_FILE, [data, blake3(data).digest()])

    def adopt(self, anchor: Anchor, signed: bytes, delegated: bytes = b"") -> None:
        """Make ``anchor``, the newer of two signed ones, the current anchor. Call :meth:`save` to persist it."""
        with self._guard:
            if anchor != self.anchor:
                self._roots, self._told = [], False
            self.anchor, self.signed, self.delegated = anchor, signed, delegated
            self.rebuild()

    def forget(self) -> None:
        """Discard the stored anchor, because it was not signed by the run's owner."""
        with self._guard:
            self.anchor, self.signed, self._roots, self.delegated = None, b"", [], b""
            self._above = set()
            with contextlib.suppress(AtollError):  # if this fails, the next start rejects the anchor again
                self._disk.remove(ANCHOR_FILE)

    def rebuild(self) -> None:
        """Recompute the anchor's descendants from the stored bodies and all logged commits."""
        with self._guard:
            self._above = set()
            if self.anchor is None:
                return
            self._above |= {self.anchor.head.id, *self._roots}
            # Sort them together by height, because a stored body can be the parent or the child of a logged commit.
            known = [(link.height, body_id, link.parent) for body_id, link in self._bodies.items()]
            known += [(entry.head.height, entry.id, entry.parent) for entry in self._log()]
            known += [(height, commit_id, parent) for commit_id, (height, parent) in self._unlogged.items()]
            for _, commit_id, parent in sorted(known):
                self._link(commit_id, parent)

    def _link(self, commit_id: bytes, parent: bytes) -> None:
        if parent in self._above:
            self._above.add(commit_id)

    def link(self, commit_id: bytes, parent: bytes) -> None:
        """Record a new commit. It must already be in the log, or :meth:`rebuild` could miss it."""
        with self._guard:
            self._link(commit_id, parent)

    def link_unlogged(self, commit_id: bytes, body: Body) -> None:
        """Like :meth:`link`, for a commit that could not be written to disk but may still be applied."""
        with self._guard:
            self._unlogged[commit_id] = body.height, body.parent
            if len(self._unlogged) > MAX_LINEAGE:
                del self._unlogged[next(iter(self._unlogged))]
            self._link(commit_id, body.parent)

    def holds(self, commit_id: bytes) -> bool:
        """Return whether this commit is the anchored commit or is known to descend from it."""
        with self._guard:
            return commit_id in self._above

    def body(self, body_id: bytes) -> bytes | None:
        """Return a stored body as it was signed, or None if it is missing or damaged."""
        with self._guard:
            link = self._bodies.get(body_id)
        if link is None:
            return None
        try:
            data = self._disk.read(link.name)
            if blake3(data).digest() == body_id:
                return data
            reason = "the body changed on disk"
        except OSError as error:
            reason = str(error)
        with self._guard:
            self._bodies.pop(body_id, None)
        set_aside(self._disk, link.name, reason, self._warn)
        return None

    def keep(self, bodies: Sequence[bytes]) -> None:
        """Store encoded bodies that lie between the anchor and the log.

        These are bodies that are about to be pruned from the log, or that other peers sent as proof. Bodies that do not
        descend from the anchor are dropped.
        """
        fresh: dict[bytes, _IndexEntry] = {}
        for data in bodies:
            body, body_id = decode(data, Body), blake3(data).digest()
            if body_id not in self._bodies:
                # Write without the lock, so that lookups do not wait for the disk.
                name = _name_of(body.height, body_id)
                self._disk.write(name, [data])
                fresh[body_id] = _IndexEntry(body.height, body.parent, name, len(data))
        with self._guard:
            self._bodies |= fresh
            self.rebuild()
            gone, roots = self._superfluous()
            for body_id in gone:
                del self._bodies[body_id]
            if roots:
                self._roots = roots
            long = 2 * len(self._bodies) > MAX_LINEAGE
            long = long or 2 * sum(link.size for link in self._bodies.values()) > MAX_LINEAGE_BYTES
        for link in gone.values():
            self._disk.remove(link.name)
        if roots:
            self.save()
        if long and not self._told:
            self._told = True
            self._warn(
                f"the organiser's anchor is {len(self._bodies)} commits old; new peers will soon be unable to "
                "verify it, so the organiser should publish a new one"
            )

    def _superfluous(self) -> tuple[dict[bytes, _IndexEntry], list[bytes]]:
        """Select the bodies to remove: those not between the anchor and the log, and the oldest beyond the limits.

        Returns:
            The bodies to remove, and the new roots. The roots are the removed bodies that the remaining commits build
            on, and are empty unless a limit was exceeded.
        """
        lowest = self.anchor.head.height if self.anchor is not None else 1 << 63
        size = count = 0
        gone, cut = {}, set()
        for body_id, link in sorted(self._bodies.items(), key=lambda item: -item[1].height):
            useful = body_id in self._above and link.height > lowest
            size, count = size + link.size * useful, count + useful
            if useful and size <= MAX_LINEAGE_BYTES and count <= MAX_LINEAGE:
                continue
            if useful:
                cut.add(body_id)
            gone[body_id] = link
        if not cut:
            return gone, []
        left = [(link.height, link.parent) for body_id, link in self._bodies.items() if body_id not in gone]
        left += [(entry.head.height, entry.parent) for entry in self._log()]
        # Highest first, so that the shortest chains are forgotten if there are too many.
        ends = dict.fromkeys(parent for _, parent in sorted(left, reverse=True) if parent in cut)
        return gone, [*ends, *(root for root in self._roots if root not in ends)][:MAX_ROOTS]


def keep_quietly(lineage: Lineage, bodies: Sequence[bytes]) -> None:
    """Call :meth:`Lineage.keep`, but only warn if it fails. A full disk loses the proof and must not stop the peer."""
    try:
        lineage.keep(bodies)
    except AtollError as error:
        lineage._warn(f"could not save the proof that this chain contains the anchor: {error}")


def _name_of(height: int, body_id: bytes) -> str:
    return f"lineage/{height:012d}-{body_id.hex()[:16]}.body"
