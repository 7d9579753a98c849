"""Tests whether others can connect to this peer, logs the result, and makes the peer a DHT client if not."""

from dataclasses import replace
from functools import partial

from atoll.protocol.libp2p.nat.reachability import Finding, ReachabilityWatch
from atoll.protocol.libp2p.peers.shortcuts import is_public
from atoll.protocol.wire.connection import has_relay
from atoll.protocol.wire.transport import PeerId

from . import DutyContext


async def run(context: DutyContext) -> None:
    session, peers = context.session, context.peers
    if not context.asks_reachability or not session.transport.listening():
        return

    async def is_at_home() -> bool:
        return has_relay(session.transport.addresses()) and await session.transport.is_in_servers_home()

    async def told(finding: Finding) -> None:
        if finding.reachable and not any(map(is_public, finding.seen)) and await is_at_home():
            # Only neighbours have connected, so the others need the relay.
            finding = replace(finding, reachable=False, seen=(), answers=0)
        session.transport.reached_at(finding.outside)
        await session.transport.serve_dht(finding.reachable)
        session.phase_context.is_reachable = finding.reachable
        for peer in peers:
            peer.set_reachable(finding.reachable)
        session.event(
            "reachable",
            reachable=finding.reachable,
            ports=list(finding.ports),
            seen=list(finding.seen),
            answers=finding.answers,
            relayed=has_relay(session.transport.addresses()),
            proxied=session.transport.proxy is not None,
        )
        if session.transport.caps.is_helper and not finding.reachable:
            context.warn("this helper gets no work until nodes can connect to its port")

    def may_ask(peer: PeerId) -> bool:
        # A node of the same box proves nothing, and its silence would keep a small run from reaching a verdict.
        if peer in session.transport.local_peers:
            return False
        is_admitted = session.manifest.admits(peer, session.transport.passes)
        return is_admitted or session.transport.admission.is_bootstrap(peer)  # A bootstrap peer needs no listing.

    if await is_at_home():  # The server cannot test this peer from outside, and peers behind NAT cannot either.
        ports = tuple(dict.fromkeys(port for _, port in session.transport.listening()))
        await told(Finding(reachable=False, ports=ports, seen=(), answers=0))
    known = partial(list[PeerId], peers[0].directory.known)
    await ReachabilityWatch(session.transport, known, told, may_ask).run()
