"""Checks the servers of ``--peer``, and tells the organiser how to remove one that is lost."""

import asyncio

from atoll.protocol.base.errors import WrongRun
from atoll.protocol.libp2p.peers.run_handshake import OTHER_RUN
from atoll.protocol.wire.address import peer_of
from atoll.protocol.wire.transport import PeerId

from ..server import Server, say

LOST_AFTER = 60.0
"""Seconds without an answer from another server, after which the organiser is told how to remove it."""
LOOK_EVERY = 5.0


async def watch_other_servers(server: Server) -> None:
    """Raise :class:`WrongRun` if one of them serves another run. One that is down may return, so only warn."""
    for reason in (await server.transport.first_answers(server.run.servers, 0.0)).values():
        if OTHER_RUN in reason:
            raise WrongRun(f"--peer {reason.rpartition('. ')[0]}; specify only servers of this run")
        server.warn(f"--peer {reason}. It stays in the address, and is tried again")
    server.keep(_report_lost(server))


async def _report_lost(server: Server) -> None:
    """Warn once when other servers have stopped answering, with the command that removes them."""
    transport, phases = server.transport, server.run.phases
    heard_at: dict[PeerId, float] = {}
    reported: set[PeerId] = set()
    while True:
        await asyncio.sleep(LOOK_EVERY)
        address = phases.newest.address(server.own.current())
        now = transport.now()
        silent = transport.unreached()
        heard_at = {peer: heard_at.get(peer, now) if peer in silent else now for peer in address.peer_ids}
        lost = {peer for peer, moment in heard_at.items() if now - moment >= LOST_AFTER}
        newly_lost = lost - reported
        if newly_lost and not transport.admission.is_shut_out:
            gone = [text for text in address.peers if peer_of(text) in lost]
            remaining = [text for text in address.peers if peer_of(text) not in lost]
            cause = f"no answer from the server {', '.join(gone)} for {LOST_AFTER:g} s"
            remedy = f"atoll run set {address} --key owner.key --peer {','.join(remaining)}"
            server.log.write("warning", message=cause)
            say(f"warning: {cause}. If it is lost for good, the organiser removes it with:\n    {remedy}")
        reported = lost
