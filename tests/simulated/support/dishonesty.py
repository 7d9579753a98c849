"""The honest peers of a swarm, and ways for another peer to misbehave."""

from collections.abc import Callable
from typing import Any

from atoll.protocol.engine.peer import Peer
from atoll.protocol.wire.control_messages import (
    Control,
)
from atoll.protocol.wire.transport import PeerId
from tests.support.patching import override

from ..swarm import Swarm

HONEST = ["p0", "p1", "p2"]
OTHERS = [PeerId(f"sim-{name}") for name in HONEST]


async def take_no_part(swarm: Swarm, peer: Peer) -> None:
    """It lives, reports that it is ready, and neither calls nor answers a call."""
    override(peer._coordination.trigger, "due", lambda: None)
    override(peer._loop.member, "on_invite", lambda *_: None)


def rewrite_messages(peer: Peer, change: Callable[[Control], list[Control]]) -> None:
    """What this peer's messenger sends goes through ``change`` first."""
    post, post_all = peer.messenger.post, peer.messenger.post_all

    def one(to: PeerId, message: Control) -> None:
        for changed in change(message):
            post(to, changed)

    def many(to: Any, message: Control) -> None:
        to = list(to)
        for changed in change(message):
            post_all(to, changed)

    override(peer.messenger, "post", one)
    override(peer.messenger, "post_all", many)
