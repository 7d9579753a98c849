"""A bootstrap peer with a real daemon on 127.0.0.1 recovers its ports and its run after a restart."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from atoll.bootstrap.peer import roles
from atoll.bootstrap.peer.entry import IDENTITY_FILE, run_bootstrap
from atoll.bootstrap.peer.options import BootstrapOptions, Run
from atoll.bootstrap.peer.ports import PORT_FILE
from atoll.protocol.base.errors import WrongRun
from atoll.protocol.libp2p.peers.peer_cache import FILE
from atoll.protocol.libp2p.transport import HivemindTransport
from atoll.protocol.wire.address import Multiaddr, RunAddress
from atoll.protocol.wire.identity import load_or_create_identity
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import Record, RecordGate, bucket_of, dht_key, sign_record

from ...support.unsigned_manifest import unsigned_manifest
from ..network.transports import until

pytestmark = [pytest.mark.slow, pytest.mark.real]

MANIFEST = unsigned_manifest("reef", parameters=64, theta0="00" * 32, state={"chunk": 64})
ANY = "/ip4/127.0.0.1/tcp/0"


@contextlib.asynccontextmanager
async def served(
    folder: Path, *, listen: tuple[str, ...] = (ANY,), announce: tuple[str, ...] = ()
) -> AsyncIterator[str]:
    """A bootstrap peer with that state folder, and its address."""
    file = folder / "address"
    file.unlink(missing_ok=True)
    options = BootstrapOptions(Run(MANIFEST, b"", folder), listen, announce, address_file=file)
    serving = asyncio.create_task(run_bootstrap(options))
    try:
        await until(lambda: file.exists() or serving.done(), 30)
        if serving.done():
            await serving
        yield RunAddress.parse(file.read_text()).peers[0]
    finally:
        serving.cancel()
        await asyncio.gather(serving, return_exceptions=True)


def test_a_restarted_bootstrap_peer_reuses_its_ports_whatever_it_announces(tmp_path: Path) -> None:
    async def run() -> None:
        for _ in range(2):
            async with served(tmp_path, listen=(ANY, ANY), announce=("/ip4/203.0.113.7/tcp/31337",)) as address:
                assert Multiaddr.parse(address).port == 31337
                ports.append((tmp_path / PORT_FILE).read_text())

    ports: list[str] = []
    asyncio.run(run())
    assert ports[0] == ports[1]
    assert len(set(ports[0].split()) - {"31337"}) == 2


def test_a_bootstrap_peer_restarted_at_a_new_address_finds_the_run_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody could find it, and its newcomers would make a run of their own."""
    monkeypatch.setattr(roles, "PUBLISH_EVERY", 0.5)
    home = tmp_path / "boot"
    home.mkdir()
    signer = load_or_create_identity(tmp_path / IDENTITY_FILE)

    async def run() -> None:
        async with served(home) as address:
            peer = await HivemindTransport.create(
                identity_path=tmp_path / IDENTITY_FILE,
                run_id=MANIFEST.run_id,
                seeds=[address],
                require_seed=True,
                validator=RecordGate(MANIFEST.run_id, signer),
            )
            now = time.time()
            record = Record(
                MANIFEST.run_id,
                peer.peer_id,
                now,
                now + 60,
                tuple(peer.addresses()),
                "training",
                GENESIS,
                reachable=True,
            )
            key = dht_key(MANIFEST.run_id, bucket_of(peer.peer_id))
            try:
                assert await peer.dht.publish(key, sign_record(record, signer), 60)
                await until(lambda: (home / FILE).exists(), 20)
            except BaseException:
                await peer.close()
                raise
        try:
            (home / PORT_FILE).unlink()
            async with served(home) as other:
                assert other != address
                # The peer itself tries the old address only.
                boot = Multiaddr.parse(other).peer
                await until(lambda: boot in peer.neighbours(), 30)
        finally:
            await peer.close()

    asyncio.run(run())


def test_a_peer_of_another_run_is_refused_and_one_that_is_down_is_kept(tmp_path: Path, capsys) -> None:
    other = unsigned_manifest("lagoon", parameters=64, theta0="00" * 32, state={"chunk": 64})

    async def run() -> None:
        async with served(tmp_path / "reef") as address:
            options = BootstrapOptions(Run(other, b"", tmp_path / "lagoon"), (ANY,), peers=(address,))
            with pytest.raises(WrongRun, match=r"--peer .* serves run .*; specify only servers of this run"):
                await run_bootstrap(options)
            assert not (tmp_path / "lagoon" / "address").exists()
        serving = asyncio.create_task(run_bootstrap(options))
        await until((tmp_path / "lagoon" / "address").exists, 30)
        serving.cancel()
        await asyncio.gather(serving, return_exceptions=True)
        assert address in (tmp_path / "lagoon" / "address").read_text()

    asyncio.run(run())
    assert "It stays in the address" in capsys.readouterr().err
