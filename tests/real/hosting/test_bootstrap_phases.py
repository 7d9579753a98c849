"""A real bootstrap peer takes new data and a new access list, and keeps both over a restart."""

import asyncio
import shutil
import signal
import sys
import time
from unittest import mock

import pytest
from blake3 import blake3

from atoll.node.lookup.run_client import RunClient
from atoll.node.models.data_config import DataConfig
from atoll.organiser import tickets
from atoll.organiser.data.pinning import publish
from atoll.protocol.archive.upload import upload
from atoll.protocol.base.errors import NetworkError
from atoll.protocol.phases.gossip import fetch_phases
from atoll.protocol.phases.log import FILE, FOLDER, PhaseLog
from atoll.protocol.rules.phases import base_at
from atoll.protocol.sync.files import fetch_file
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import load_or_create_identity
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.transition import sign_transition
from tests.support.hosting import free_port

from ..harness import LOOPBACK, OWNER, Process, Swarm, place, small_manifest, text_folder

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]
CONTENT = b"new words\n" * 50_000
DIGEST = blake3(CONTENT).hexdigest()


class SharingSwarm(Swarm):
    starts = 0

    def start_bootstrap(self):
        folder, self.starts = self.here.folder, self.starts + 1
        command = ["bootstrap", "-m", str(folder / "run.toml"), "--state", str(folder / "bootstrap")]
        self.bootstrap = Process(
            self.here, f"bootstrap-{self.starts}", [*command, "--listen", LOOPBACK, "--share-data"]
        )
        self.address = self.bootstrap.wait("the printed address", lambda: self.bootstrap.out.read_text().strip())


def test_new_data_and_a_new_access_list_survive_a_restart(tmp_path):
    first = small_manifest(text_folder(tmp_path / "text"), round={"quorum": 1})
    publish(DataConfig.from_table(first.data), tmp_path / "run.files")
    listing = f"new.txt\0{DIGEST}\n".encode()
    for name in ("anneal", "pinned", "listed", "stranger"):
        (tmp_path / name).mkdir()
    (tmp_path / "anneal" / "new.txt").write_bytes(CONTENT)
    (tmp_path / "pinned" / blake3(listing).hexdigest()).write_bytes(listing)
    settings = first.replace(
        data={"files": blake3(listing).hexdigest(), "path": "/on/the/laptop"},
        access={"admit": "list", "peers": [load_or_create_identity(tmp_path / "listed" / "identity.key").peer_id]},
    )

    async def visit(name, work):
        address = RunAddress.parse(swarm.address)
        client = await RunClient.open(address, tmp_path / name, 20.0)
        try:
            return await work(client, address.peer_ids)
        finally:
            await client.close()

    async def change(client, peers):
        assert await upload(client.transport, OWNER, settings, peers[0], tmp_path / "pinned", [tmp_path / "anneal"])
        log, base = await client.phases(20.0), base_at(first, GENESIS, b"", 0, 0)
        log.add(sign_transition(log.newest.next_transition("set", [base], now=time.time(), settings=settings), OWNER))
        await fetch_phases(client.transport, log, peers)

    async def fetch(client, peers):
        assert (await client.phases(20.0)).newest.number == 1
        await fetch_file(client.transport, peers, DIGEST, tmp_path / "fetched", limit=len(CONTENT), hasher=blake3)

    def check():
        asyncio.run(visit("listed", fetch))
        with pytest.raises(NetworkError, match="does not serve it"):
            asyncio.run(visit("stranger", fetch))

    with place(tmp_path) as here:
        swarm = SharingSwarm(here, first)
        published = swarm.address
        asyncio.run(visit("stranger", change))
        check()
        swarm.bootstrap.signal(signal.SIGTERM)
        assert swarm.bootstrap.ended(20) == 0
        for name in ("text", "anneal"):
            shutil.rmtree(tmp_path / name)
        swarm.start_bootstrap()
        assert swarm.address == published
        check()


@pytest.mark.long
def test_the_last_server_restarts_without_the_first_ones_data_and_tickets_omit_the_removed(tmp_path):
    first = small_manifest(text_folder(tmp_path / "text"), access={"admit": "ticket"})
    publish(DataConfig.from_table(first.data), tmp_path / "run.files")
    (tmp_path / "run.toml").write_text(first.to_toml())
    shutil.rmtree(tmp_path / "text")
    gone = load_or_create_identity(tmp_path / "gone.key").peer_id
    log, lost = PhaseLog(first, OWNER), f"/ip4/127.0.0.1/tcp/{free_port()}/p2p/{gone}"
    base, settings = base_at(first, GENESIS, b"", 0, 0), first.replace(access={"banned": [gone]})
    log.add(sign_transition(log.newest.next_transition("set", [base], now=time.time(), settings=settings), OWNER))
    (tmp_path / "second" / FOLDER).mkdir(parents=True)
    (tmp_path / "second" / FOLDER / FILE).write_bytes(log.dump())

    async def invited(address):
        with mock.patch.object(tickets, "load_identity", return_value=OWNER):
            async with tickets.open_office(f"{address},{lost}", tmp_path, tmp_path, 20.0, with_names=False) as office:
                return (await office.issue(uses=1, seconds=60, label=""))["invitation"]

    with place(tmp_path) as here:
        words = ["-m", str(tmp_path / "run.toml"), "--state", str(tmp_path / "second"), "--listen", LOOPBACK]
        second = Process(here, "second", ["bootstrap", *words, "--peer", lost, "--share-data"])
        address = second.wait("the printed address", lambda: second.out.read_text().strip())
        assert gone not in address + asyncio.run(invited(address))
