"""Swarms whose owner signs anchors."""

import asyncio
from collections.abc import Callable
from typing import Any

from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.anchor import Anchor, sign_anchor
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import Head, hash_of
from atoll.protocol.wire.transport import PeerId

from ...sim.signer import FastSigner
from ..swarm import Swarm, manifest

OWNER = FastSigner(Ed25519Signer.from_seed(bytes(range(32))).peer_id)
LEFT, RIGHT = ["p0", "p1", "p2"], ["p3", "p4"]
"""Two sides of a partition; the left one is the heavier."""


def owned(**changes: Any) -> Manifest:
    """The small run, with an owner."""
    run = manifest(**changes)
    return Manifest.from_dict(run.model_dump(exclude={"signature"}) | {"owner": OWNER.peer_id})


def build(names: list[str], *, seed: int = 5, **changes: Any) -> Swarm:
    swarm = Swarm(owned(**changes), seed=seed)
    for name in names:
        swarm.add(name)
    return swarm


def sealed(swarm: Swarm, head: Head, number: int = 1, signer: FastSigner = OWNER) -> bytes:
    return sign_anchor(Anchor(swarm.manifest.run_id, number, head), signer)


def hand_over(swarm: Swarm, name: str, anchor: bytes) -> None:
    """As if somebody had brought it to that peer."""
    swarm.life(name).peer.anchor_tracker.anchors.learn(anchor, PeerId("organiser"))


async def until(swarm: Swarm, true: Callable[[], bool], seconds: float = 300.0) -> None:
    ends = swarm.network.loop.time() + seconds
    while not true():
        assert swarm.network.loop.time() < ends, f"not within {seconds:g} s: {swarm.heads()}"
        await asyncio.sleep(0.1)


def chain_of(swarm: Swarm, name: str) -> list[bytes]:
    """The commits up to a peer's head."""
    return [hash_of(commit.body) for commit in swarm.chain(swarm.life(name).peer.head.id)]


def held(swarm: Swarm, name: str) -> bool:
    """Whether a peer is there and knows the anchor to be behind its head."""
    if not swarm.lives[name]:
        return False
    peer = swarm.life(name).peer
    return peer.anchor_tracker.holds(peer.head.id)
