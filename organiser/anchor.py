"""Implements ``atoll anchor``: finds and verifies a commit, signs an anchor for it, and sends that to the peers."""

import asyncio
import json
import math
import os
import time
from collections import Counter
from collections.abc import Sequence, Set
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from atoll.node.lookup.run_client import RunClient
from atoll.node.lookup.snapshot import Snapshot
from atoll.node.reporting.command_warnings import print_warning, with_warnings
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import NetworkError, ResourceError, TransportError, UsageError
from atoll.protocol.wire.address import RunAddress, peer_of
from atoll.protocol.wire.anchor import Anchor, next_number, sign_anchor
from atoll.protocol.wire.connection import can_connect
from atoll.protocol.wire.delegation import PREFIX, Delegation, grant, grant_to_text
from atoll.protocol.wire.identity import Signer, is_peer_id, load_identity
from atoll.protocol.wire.messages import Head, better
from atoll.protocol.wire.transport import PeerId

from .owners_identity import link_identity, reads_as_owner

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.wire.peer_records import Record
    from atoll.protocol.wire.transport import Transport

ASKED = 8
"""The maximum number of peers that are asked for their heads and commit logs."""
NOTHING = "the run has no round to anchor yet"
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
    warning: str = field(default="", compare=False)
    """Whose word the choice rests on, if no node backs it."""


@dataclass(frozen=True)
class _Anchored:
    """An anchor that was sent to ``peers`` peers, of which ``given`` have stored it."""

    anchor: Anchor
    found: Found
    given: int
    peers: int
    manifest: Manifest

    def to_json(self) -> dict[str, Any]:
        anchor, head, chain = self.anchor, self.anchor.head, self.manifest
        return {
            "run_id": chain.first.chains[chain.index].run_id.hex(),
            "number": anchor.number,
            "commit": head.id.hex(),
            "round": head.round,
            "outer_step": head.outer_step,
            "height": head.height,
            "reported_by": self.found.reported,
            "given_to": self.given,
            "peers": self.peers,
        } | chain.whole.event_fields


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
        NetworkError: No peer answers or stores the anchor.
    """
    address = RunAddress.parse(text)
    owner = load_identity(key)
    client = await RunClient.open(address, folder, timeout, quiet=as_json, owner=owner)
    try:
        manifest = await client.manifest(timeout)
        if owner.peer_id != manifest.owner:
            raise UsageError(
                f"{key} is the key of {owner.peer_id}, and the run {manifest.name} belongs to {manifest.owner}; only "
                "its organiser can anchor a round"
            )
        snapshot = await client.read(timeout)
        phase = snapshot.phase or (await client.phases(timeout)).newest
        if phase.error is not None:
            raise phase.error
        if phase.state != "running":
            raise UsageError(
                f"the run is {phase.state} at outer step {phase.outer_step}; the signed change fixes that state, "
                "so there is nothing to anchor"
            )
        if reads_as_owner(phase.manifest, address):
            identity, stranger = link_identity(folder / "owner", key), client
            client = await RunClient.open(address, identity, timeout, quiet=as_json, owner=owner)
            await stranger.close()
        for record in snapshot.records:
            client.transport.learn(PeerId(record.peer), list(record.addresses))
        anchored = await _anchor_chains(client.transport, phase.manifest, owner, snapshot, commit, timeout)
    finally:
        await client.close()
    for warning in dict.fromkeys(one.found.warning for one in anchored if one.found.warning):
        print_warning(warning)
    if snapshot.stages:
        _tell_stages(manifest, anchored, as_json)
    else:
        _tell(anchored[0], snapshot.best, as_json)
    return 0


async def _anchor(
    transport: Transport, manifest: Manifest, owner: Signer, snapshot: Snapshot, found: Found, timeout: float
) -> _Anchored:
    """Sign an anchor and send it out."""
    from atoll.protocol.sync.anchor_gossip import newest_anchor

    bootstrap = snapshot.address.peer_ids
    everyone = list(dict.fromkeys([*bootstrap, *(PeerId(r.peer) for r in snapshot.records)]))
    known = await newest_anchor(transport, owner, manifest, bootstrap, snapshot.anchor)
    anchor = Anchor(manifest.run_id, next_number(known, transport.wall()), found.head)
    if not (given := await bring(transport, sign_anchor(anchor, owner), everyone, timeout)):
        raise NetworkError(
            f"none of {len(everyone)} nodes and servers stored the anchor; check that the server is up and that its "
            "disk has room, and try again"
        )
    return _Anchored(anchor, found, given, len(everyone), manifest)


async def _anchor_chains(
    transport: Transport, manifest: Manifest, owner: Signer, snapshot: Snapshot, commit: str | None, timeout: float
) -> list[_Anchored]:
    """Anchor one commit of each chain, all at the outer step of ``commit`` or at the newest one that all have taken."""
    from atoll.protocol.chains.transports import chain_transports

    each = zip(chain_transports(transport, manifest), manifest.chains, snapshot.stages or [snapshot], strict=True)
    chains = [(one, chain, owner, seen) for one, chain, seen in each]
    found: dict[int, Found] = {}
    for number, chain in enumerate(chains):
        try:
            found[number] = await find(*chain, commit, timeout)
        except UsageError:  # A given commit is in one stage only.
            if commit is None or (not found and number == len(chains) - 1):
                raise
    step = min(one.head.outer_step for one in found.values())
    for number, chain in enumerate(chains):
        if number not in found or found[number].head.outer_step != step:
            found[number] = await find(*chain, None, timeout, outer_step=step)
    return [await _anchor(*chain, found[number], timeout) for number, chain in enumerate(chains)]


async def find(
    transport: Transport,
    manifest: Manifest,
    signer: Signer,
    snapshot: Snapshot,
    commit: str | None,
    timeout: float,
    *,
    outer_step: int | None = None,
) -> Found:
    """Find the commit whose id begins with ``commit``, or else the most common head, in a verified commit log.

    If the run admits only listed peers, this process may get none of their logs, and then their signed records are
    used. With ``outer_step``, the result is the commit of that step in the chain of the most common head.

    Raises:
        UsageError: There is no such commit.
        NetworkError: No peer can be asked.
    """
    from atoll.protocol.phases.attested import may_read_commits

    # A bootstrap peer has a head only if it is an archive.
    records = [record for record in snapshot.records if record.state != "serving" or record.head.height]
    records = [record for record in records if manifest.admits(record.peer, transport.passes)]
    added = snapshot.phase.bootstrap if snapshot.phase else ()
    servers = {*snapshot.address.peer_ids, *map(peer_of, added)}
    may_read = may_read_commits(manifest, transport.peer_id)
    if may_read:
        try:
            return await _find_in_logs(transport, manifest, signer, records, servers, commit, timeout, outer_step)
        except NetworkError, UsageError:
            if manifest.admits(transport.peer_id):  # Otherwise the relay does not connect it to nodes behind NAT.
                raise
    chosen = _find_in_records(records, commit, outer_step)
    if commit is not None:
        return chosen
    reporters = [record.peer for record in records if record.head == chosen.head]
    archives = [peer for peer in reporters if peer in servers]
    if chosen.reported >= manifest.round.quorum and reporters != archives:
        return chosen
    if not archives or may_read:  # An honest archive would have sent its log.
        raise UsageError(
            f"only {len(reporters) - len(archives)} of the run's nodes report round {chosen.head.id.hex()[:8]}, and "
            f"its quorum is {manifest.round.quorum}; start more nodes and try again, or give a round from a node's log"
        )
    return replace(chosen, warning=f"the round could not be read, and {_servers_word(archives)}")


def _find_in_records(records: list[Record], commit: str | None, outer_step: int | None) -> Found:
    """Find a commit among the heads that records name, without verifying it."""
    heads = Counter(record.head for record in records if record.head.height)
    if not heads:
        raise UsageError(NOTHING)
    if outer_step is not None:
        heads = Counter({head: count for head, count in heads.items() if head.outer_step == outer_step})
        if not heads:
            raise UsageError(f"the stages are not all at outer step {outer_step}; try again after the next round")
    wanted = commit if commit is not None else _first(heads).id.hex()
    fits = [head for head in heads if head.id.hex().startswith(wanted)]
    return _only(fits, heads, wanted, "is not the newest round of any node or server")


async def _find_in_logs(
    transport: Transport,
    manifest: Manifest,
    signer: Signer,
    records: list[Record],
    servers: Set[str],
    commit: str | None,
    timeout: float,
    outer_step: int | None,
) -> Found:
    """Find a commit in the verified log of one of the peers that have these records."""
    from atoll.protocol.sync.client import ask
    from atoll.protocol.sync.fetcher import Fetcher
    from atoll.protocol.sync.messages import GetHeads, Heads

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
        why = "; ".join(reasons) or "no participating node is reachable"
        raise NetworkError(f"nobody reported its newest round: {why}")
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
        if fits and outer_step is not None:
            fits = [step.position.head for step in steps if step.position.head.outer_step == outer_step][:1]
            if not fits:
                raise UsageError(f"outer step {outer_step} is not in the logs of all stages; anchor a newer round")
        if fits:
            chosen = _only(fits, heads, wanted, "")
            reporters = [peer for peer, head in found if head.id.hex() == wanted]
            if commit is None and set(reporters) <= servers:
                return replace(chosen, warning=f"the round is signed, but {_servers_word(reporters)}")
            return chosen
    if not logs:
        raise NetworkError(f"nobody sent its history, so the round cannot be checked: {'; '.join(reasons)}")
    raise UsageError(
        f"round {wanted} is not in the logs of {logs} nodes and servers, which reach back to the older of two "
        "checkpoints; anchor a newer one, or check the id"
    )


def _first(heads: Counter[Head]) -> Head:
    """Return the most common head. A tie goes to the better head."""
    return min(heads, key=lambda head: (-heads[head], -head.weight, -head.height, head.id))


def _servers_word(servers: Sequence[str]) -> str:
    return (
        f"that the run has followed it is only the word of the server {' and '.join(servers)}. If that may be stolen, "
        "anchor a round from a node's log with --commit"
    )


def _only(fits: list[Head], reported: Counter[Head], wanted: str, otherwise: str) -> Found:
    if not fits:
        raise UsageError(f"round {wanted} {otherwise}; check the id")
    if len(fits) > 1:
        raise UsageError(f"{len(fits)} rounds begin with {wanted}; give more digits")
    return Found(fits[0], reported[fits[0]], reported.total())


async def bring(transport: Transport, signed: bytes, peers: list[PeerId], timeout: float) -> int:
    """Send a signed anchor to ``peers``, and return how many of them have stored it."""
    from atoll.protocol.sync.anchor_gossip import exchange

    places = asyncio.Semaphore(AT_ONCE)

    async def one(peer: PeerId) -> bool:
        async with places:
            try:
                return await exchange(transport, peer, signed, timeout=min(timeout, 10.0)) == signed
            except TransportError:
                return False  # The peer will get the anchor by gossip.

    return sum(await asyncio.gather(*(one(peer) for peer in peers)))


def _tell_stages(manifest: Manifest, stages: list[_Anchored], as_json: bool) -> None:
    step = stages[0].found.head.outer_step
    fields = {"run_id": manifest.run_id.hex(), "outer_step": step, "stages": [stage.to_json() for stage in stages]}
    lines = [f"anchored all stages at outer step {step}"] + [
        f"stage {number}: id {stage.found.head.id.hex()[:12]}; {stage.given} of {stage.peers} participants have the "
        "anchor"
        for number, stage in enumerate(stages)
    ]
    print(json.dumps(with_warnings(fields)) if as_json else "\n".join(lines), flush=True)


def _tell(anchored: _Anchored, best: Head, as_json: bool) -> None:
    found, head = anchored.found, anchored.found.head
    if as_json:
        print(json.dumps(with_warnings(anchored.to_json())), flush=True)
        return
    print(
        f"anchored outer step {head.outer_step} (id {head.id.hex()[:12]}), the newest at {found.reported} of "
        f"{found.asked} participants asked; {anchored.given} of {anchored.peers} have the anchor, and pass it on",
        flush=True,
    )
    if better(best, head) and best.height > head.height + 5:
        print(f"note: somebody has reached outer step {best.outer_step}; this round is older", flush=True)


def delegate_anchoring(text: str, key: Path, days: float, to: str | None, *, pausing: bool = False) -> dict[str, Any]:
    """Sign a delegation without contacting the run, and return the fields that ``--json`` prints.

    Args:
        text: The run address.
        key: The owner's key file.
        days: How long the delegation lasts.
        to: The archive's peer id, or None for the only peer in the address.
        pausing: Whether the archive may also pause the run when it diverges.

    Raises:
        UsageError: The archive's peer id is invalid or ambiguous.
        StateError: The key file is unusable.
    """
    address = RunAddress.parse(text)
    peers = list(dict.fromkeys(address.peer_ids)) if to is None else [to.strip()]
    if len(peers) != 1:
        raise UsageError(f"the address specifies {len(peers)} servers; choose the server with --to: {', '.join(peers)}")
    if not is_peer_id(peers[0]):
        raise UsageError(f"{peers[0][:80]!r} is not a peer id; it follows /p2p/ in the address that the server prints")
    if not math.isfinite(days):
        raise UsageError("--days expects a number of days, such as 30")
    owner, now = load_identity(key), int(time.time())
    if owner.peer_id == peers[0]:
        raise UsageError(f"{key} is the server's own key; give the key with which the manifest was signed")
    delegation = Delegation(address.run_id, peers[0], now, now + round(days * 86400))
    return {
        "delegation": grant_to_text(grant(delegation, owner, pausing=pausing)),
        "run_id": address.run_id.hex(),
        "owner": owner.peer_id,
        "pause_on_divergence": pausing,
        "delegate": delegation.delegate,
        "issued": now,
        "expires": delegation.expires,
        "until": time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(delegation.expires)),
    }


def save_delegation(path: Path, text: str) -> None:
    """Write a delegation to a file. Only an older delegation is replaced, because a typo could name a key file."""
    try:
        if os.path.lexists(path):
            with path.open("rb") as file:
                if file.read(len(PREFIX)) not in (b"", PREFIX.encode()):
                    raise UsageError(f"{path} exists and holds no delegation; specify another file with -o")
        replace_file(path, f"{text}\n".encode(), is_private=False)
    except OSError as error:
        raise ResourceError(f"cannot write {path}: {error.strerror}; specify another file with -o") from None
