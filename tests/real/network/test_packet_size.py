"""A path that silently drops large packets, and a node that leaves the network to save traffic."""

import asyncio
import contextlib
import subprocess
import sys
from pathlib import Path

import pytest

from atoll.node.runtime.checks.packets import check_packets
from atoll.protocol.base.errors import NetworkDown, NetworkError
from atoll.protocol.libp2p.peers import packet_size
from atoll.protocol.libp2p.peers.diagnosis import Cause
from atoll.protocol.libp2p.peers.tcp_probe import naming_dropped_packets
from atoll.protocol.libp2p.transport import HivemindTransport
from atoll.protocol.wire.identity import load_or_create_identity
from atoll.protocol.wire.peer_records import RecordGate
from tests.real.namespaces import narrow_loopback

from ...support.slowness import scaled

ROOT = Path(__file__).parents[3]
RUN = bytes(32)
UNAVAILABLE = 77


@contextlib.asynccontextmanager
async def peer(key, seeds=()):
    gate = RecordGate(RUN, load_or_create_identity(key))
    transport = await HivemindTransport.create(identity_path=key, run_id=RUN, seeds=list(seeds), validator=gate)
    try:
        yield transport
    finally:
        await transport.close()


async def diagnose_a_black_hole(folder):
    async with peer(folder / "a") as server, peer(folder / "b") as node:
        addresses = server.addresses()
        assert await check_packets(addresses) is None
        # A token bucket drops each packet that is larger than itself, and tells nobody.
        bucket = ["tbf", "rate", "1gbit", "burst", "1400", "limit", "1m"]
        await asyncio.to_thread(subprocess.run, ["tc", "qdisc", "replace", "dev", "lo", "root", *bucket], check=True)

        async def fail_to_join():
            with pytest.raises(NetworkError, match="MTU"):
                async with naming_dropped_packets(addresses):
                    raise NetworkError("the stream ended")

        probes = check_packets(addresses), node.diagnose(server.peer_id, addresses), fail_to_join()
        finding, found, _ = await asyncio.gather(*probes)
        assert (finding.status, "MTU" in finding.fix) == ("error", True)
        assert [report.cause for report in found.reports] == [Cause.LARGE_DROPPED]


@pytest.mark.slow
def test_a_path_that_drops_large_packets_is_named(tmp_path):
    command = [sys.executable, "-m", __name__, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=scaled(120), check=False, cwd=ROOT)
    if done.returncode == UNAVAILABLE:
        pytest.skip("it needs root and iproute2")
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_a_transport_that_is_switched_off_has_no_daemon_and_comes_back(tmp_path, caplog):
    async def main():
        async with peer(tmp_path / "a") as server:
            seeds = [f"{server.addresses()[0]}/p2p/{server.peer_id}"]
            async with peer(tmp_path / "b", seeds) as node:
                await node.wait_joined(30)
                async with node.switched_off():
                    await asyncio.sleep(1.5)  # A daemon that has died is replaced sooner.
                    with pytest.raises(NetworkDown):
                        node._supervisor.current()
                await asyncio.wait_for(node._supervisor.up.wait(), scaled(30))
                assert (await node.diagnose(server.peer_id)).is_dialable

    asyncio.run(main())
    assert "restarted" not in caplog.text


if __name__ == "__main__":
    try:
        narrow_loopback(1000)
    except OSError, subprocess.CalledProcessError:
        sys.exit(UNAVAILABLE)
    packet_size.PATIENCE = 1.5
    asyncio.run(diagnose_a_black_hole(Path(sys.argv[1])))
