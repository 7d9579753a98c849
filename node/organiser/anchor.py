"""Implements ``atoll anchor``: finds and verifies a commit, signs an anchor for it, and sends that to the peers."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.node.monitor.run_client import RunClient, Snapshot
from atoll.protocol.base.errors import NetworkError, PeerMisbehaved, TransportError, UsageError
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.anchor import Anchor, newer, next_number, open_anchor, seal_anchor
from atoll.protocol.wire.connection import can_connect
from atoll.protocol.wire.identity import Signer, load_identity
from atoll.protocol.wire.messages import Head, better
from atoll.protocol.wire.transport import PeerId

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.wire.transport import Transport

ASKED = 8
"""The maximum number of peers that are asked for their heads and commit logs."""
NOTHING = "nothing has been committed yet; anchor a commit once there is one"
AT_ONCE = 16
"""The number of peers that the anchor is sent to concurrently."""


@dataclass(frozen=True)
class Found:
    """A commit to be anchored."""

    head: Head
    reported: int
    """The number of queried peers whose head is this commit."""
    asked: int
    """The number of peers that reported a head."""


async def anchor_run(text: str, folder: Path, key: Path, commit: str | None, *, as_json: bool, timeout: float) -> int:
    """Run ``atoll anchor`` and return its exit code.

    Args:
        text: The run address.
        folder: A temporary folder for this process's peer identity.
        key: The owner's key file.
        commit: A prefix of the commit id, or None for the most common head.
        as_json: Whether to print the result as JSON.
        timeout: Seconds to wait for each answer.

    Raises:
        UsageError: The key is not the owner's, or the commit is not found.
        StateError: The key file is unusable.
        NetworkError: No peer answers or accepts the anchor.
    """
    address = RunAddress.parse(text)
    owner = load_identity(key)
    client = await RunClient.open(address, folder, timeout, quiet=as_json)
    try:
        manifest = await client.manifest(timeout)
        if owner.peer_id != manifest.owner:
            raise UsageError(
                f"{key} is the key of {owner.peer_id}, and the run {manifest.name} belongs to {manifest.owner}; "
                "only its owner can anchor a commit"
            )
        snapshot = await client.read(timeout)
        for record in snapshot.records:
            client.transport.learn(PeerId(record.peer), list(record.addresses))
        found = await find(client.transport, manifest, owner, snapshot, commit, timeout)
        everyone = list(dict.fromkeys([*address.peer_ids, *(PeerId(r.peer) for r in snapshot.records)]))
        known = await _newest_of(client.transport, manifest, owner, snapshot, address)
        anchor = Anchor(manifest.run_id, next_number(known, client.wall()), found.head)
        given = await bring(client.transport, seal_anchor(anchor, owner), everyone, timeout)
    finally:
        await client.close()
    if not given:
        raise NetworkError(
            f"none of {len(everyone)} peers accepted the anchor; check that the bootstrap peer is up, and try again"
        )
    _tell(anchor, found, given, snapshot, len(everyone), as_json)
    return 0


async def find(
    transport: Transport, manifest: Manifest, signer: Signer, snapshot: Snapshot, commit: str | None,
    timeout: float,
) -> Found:  # fmt: skip
    """Find the commit whose id begins with ``commit``, or else the most common head, in a verified commit log.

    If the run admits only listed peers, they do not serve their logs to this process, so their signed records are
    used.

    Raises:
        UsageError: There is no such commit.
        NetworkError: No peer can be asked.
    """
    from atoll.protocol.sync.fetcher import Fetcher
    from atoll.protocol.sync.server import GetHeads, Heads, ask

    records = [record for record in snapshot.records if record.state != "serving" and manifest.admits(record.peer)]
    if not manifest.admits(transport.peer_id):
        heads = Counter(record.head for record in records if record.head.height)
        if not heads:
            raise UsageError(NOTHING)
        wanted = commit if commit is not None else _first(heads).id.hex()
        fits = [head for head in heads if head.id.hex().startswith(wanted)]
        return _only(fits, heads, wanted, "is the head of none of the run's peers")

    reasons: list[str] = []

    async def head_of(peer: PeerId) -> tuple[PeerId, Head] | None:
        try:
            answer = await ask(transport, peer, GetHeads(), Heads, limit=1 << 16, patience=timeout)
        except TransportError as error:
            reasons.append(str(error))
            return None
        return peer, answer.best

    # Peer records are seconds old, so in a fast run their heads are outdated or already pruned from the logs.
    asked = [PeerId(record.peer) for record in records if can_connect(record)][:ASKED]
    found = [answer for answer in await asyncio.gather(*map(head_of, asked)) if answer is not None]
    if not found:
        why = "; ".join(reasons) or "no participating peer is reachable"
        raise NetworkError(f"no peer reported its head: {why}")
    heads = Counter(head for _, head in found if head.height)
    if not heads:
        raise UsageError(NOTHING)
    wanted = commit if commit is not None else _first(heads).id.hex()
    fetcher = Fetcher(transport, manifest, manifest.layout, signer)
    logs = 0
    for peer, head in sorted(
        (item for item in found if item[1].height), key=lambda item: not item[1].id.hex().startswith(wanted)
    ):
        try:
            async with asyncio.timeout(timeout):
                steps = await fetcher.log(peer, head)
        except (TransportError, TimeoutError) as error:
            reasons.append(str(error) or f"{peer} did not answer in time")
            continue
        logs += 1
        fits = [step.position.head for step in steps if step.position.head.id.hex().startswith(wanted)]
        if fits:
            return _only(fits, heads, wanted, "")
    if not logs:
        raise NetworkError(f"no peer sent its commit log, so the commit cannot be checked: {'; '.join(reasons)}")
    raise UsageError(
        f"commit {wanted} is not in the logs of {logs} peers, which reach back to the older of two checkpoints; "
        "anchor a newer one, or check the id"
    )


def _first(heads: Counter[Head]) -> Head:
    """Return the most common head. A tie goes to the better head."""
    return min(heads, key=lambda head: (-heads[head], -head.weight, -head.height, head.id))


def _only(fits: list[Head], reported: Counter[Head], wanted: str, otherwise: str) -> Found:
    if not fits:
        raise UsageError(f"commit {wanted} {otherwise}; check the id")
    if len(fits) > 1:
        raise UsageError(f"{len(fits)} commits begin with {wanted}; give more digits")
    return Found(fits[0], reported[fits[0]], reported.total())


async def _newest_of(
    transport: Transport, manifest: Manifest, signer: Signer, snapshot: Snapshot, address: RunAddress
) -> Anchor | None:
    """Return the newest anchor in peer records or at bootstrap peers. A new anchor needs a higher number."""
    from atoll.protocol.sync.anchor_gossip import exchange

    newest = snapshot.anchor
    for peer in address.peer_ids:
        try:
            sealed = await exchange(transport, peer, b"")
            anchor = open_anchor(sealed, signer, manifest.run_id, manifest.owner) if sealed else None
        except (TransportError, PeerMisbehaved):
            continue
        if anchor is not None and newer(anchor, newest):
            newest = anchor
    return newest


async def bring(transport: Transport, sealed: bytes, peers: list[PeerId], timeout: float) -> int:
    """Send a signed anchor to ``peers``, and return how many of them hold it afterwards."""
    from atoll.protocol.sync.anchor_gossip import exchange

    places = asyncio.Semaphore(AT_ONCE)

    async def one(peer: PeerId) -> bool:
        async with places:
            try:
                return await exchange(transport, peer, sealed, timeout=min(timeout, 10.0)) == sealed
            except TransportError:
                return False  # The peer will get the anchor by gossip.

    return sum(await asyncio.gather(*(one(peer) for peer in peers)))


def _tell(anchor: Anchor, found: Found, given: int, snapshot: Snapshot, peers: int, as_json: bool) -> None:
    head = anchor.head
    if as_json:
        fields = {
            "run_id": anchor.run.hex(), "number": anchor.number, "commit": head.id.hex(), "round": head.round,
            "outer_step": head.outer_step, "height": head.height, "reported_by": found.reported, "given_to": given,
            "peers": peers,
        }  # fmt: skip
        print(json.dumps(fields), flush=True)
        return
    print(
        f"anchored commit {head.id.hex()[:12]} (outer step {head.outer_step}), the head of "
        f"{found.reported} of {found.asked} peers asked; {given} of {peers} have the anchor, and pass it on",
        flush=True,
    )
    best = snapshot.best
    if better(best, head) and best.height > head.height + 5:
        print(f"note: a peer reports a head of outer step {best.outer_step}; this commit is older", flush=True)


__all__ = ["anchor_run"]
