"""What monitors learn of a server's disk, and of a reachability that nobody has tested."""

import shutil
from types import SimpleNamespace

import pytest

from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.membership.server_disks import full_disks, serve_disk
from atoll.protocol.sim.network import SimNetwork
from atoll.protocol.storage.store import Store
from atoll.protocol.watch.feed import Feed
from atoll.protocol.watch.messages import GetReport, known_reachability
from tests.simulated.swarm import manifest


@pytest.mark.parametrize(("free", "round_bytes", "count"), [(10**6, 0, 1), (10**9, 0, 0), (10**9, 10**10, 1)])
def test_a_server_reports_its_disk_only_when_it_is_full(tmp_path, monkeypatch, free, round_bytes, count):
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(free=free))
    network, warnings = SimNetwork(seed=1), []

    async def ask(transport):
        warnings.extend(await full_disks(transport, ["sim-server", "sim-absent"]))

    async def main():
        await network.host("server").run(lambda transport: serve_disk(transport, tmp_path, round_bytes))
        await network.host("monitor").run(ask)

    network.run(main())
    assert ["server is full" in warning for warning in warnings] == [True] * count


@pytest.mark.parametrize("found", [True, False])
def test_reachability_is_unknown_until_a_peer_has_tested_it(found):
    network, run, known = SimNetwork(seed=1), manifest(), []

    async def node(transport):
        feed = Feed(transport, Store(MemoryDisk(), run.run_id, run.layout), lambda peer: True)
        known.append(known_reachability(feed.status(GetReport()), None))
        feed.on_event({"event": "reachable", "reachable": found})
        known.append(known_reachability(feed.status(GetReport()), None))

    async def main():
        await network.host("node").run(node)

    network.run(main())
    assert known == [None, found]
