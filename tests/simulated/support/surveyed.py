"""Measures a simulated run as ``atoll status`` does, and compares that with the simulator's ledger."""

import asyncio
from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

from atoll.node.lookup.run_client import RunClient
from atoll.protocol.watch.feed import Feed
from atoll.protocol.wire.address import RunAddress

from ...sim.signer import FastSigner
from ..swarm import Swarm
from ..tickets import BOOTSTRAP

LEDGER_KINDS = {
    "merged": "merged",
    "paused": "paused",
    "no_samples": "paused",
    "partial": "slow_links",
    "behind": "slow_links",
    "standing_by": "standing_by",
    "clipped": "clipped",
    "aborted": "failures",
    "lost": "failures",
}
"""The kind of the page's bar to which each kind of the ledger belongs."""


@contextmanager
def serving_reports():
    """Let every simulated peer that starts in the block answer ``watch/1``. Yields the newest feed of each, by name."""
    feeds, start_life, tell = {}, Swarm._life, Swarm._event

    def life(swarm, name, transport, *more):
        started = start_life(swarm, name, transport, *more)
        # The feed outlasts phases, so it is served on the host's own transport.
        host = swarm.hosts[name].transport
        if name not in feeds or feeds[name]._transport is not host:
            feeds[name] = Feed(host, started.peer.store, lambda peer: True)
            started.serving = asyncio.ensure_future(feeds[name].start())
        feeds[name].report_on(0, started.peer.store, swarm.manifest.phase)
        return started

    def event(swarm, name, kind, fields):
        tell(swarm, name, kind, fields)
        if name in feeds:
            feeds[name].on_event({"event": kind, **fields})

    with patch.object(Swarm, "_life", life), patch.object(Swarm, "_event", event):
        yield feeds


async def snapshot_of(swarm):
    """Return what ``atoll status`` finds now."""
    network, found = swarm.network, []
    server = network.hosts["bootstrap"].peer_id if "bootstrap" in network.hosts else BOOTSTRAP.peer_id
    address = RunAddress(swarm.manifest.run_id, [f"/ip4/127.0.0.1/tcp/1/p2p/{server}"])

    async def program(transport):
        client = RunClient(address, transport, FastSigner(transport.peer_id))
        client._manifest = swarm.manifest
        found.append(await client.read(5.0))

    await network.host(f"terminal-{len(network.hosts)}").run(program)
    return found[0]


def ledger_shares(ledger, steps, since, until, behind="slow_links"):
    """Return the closed ledger's shares of all present compute between two virtual seconds, by the bar's kinds.

    The ledger does not say why a step has missed a round. ``behind`` does.
    """
    kinds = LEDGER_KINDS | {"behind": behind}
    totals = Counter(dict.fromkeys(LEDGER_KINDS.values(), 0.0))
    for look in ledger.looks:
        if since <= look.at < until:
            for kind, part in look.parts.items():
                totals[kinds[kind]] += part / steps[look.name]
    return {kind: total / totals.total() for kind, total in totals.items()}
