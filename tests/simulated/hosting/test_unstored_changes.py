"""A change counts as taken only where it is stored."""

import asyncio
import errno

import pytest

from atoll.organiser.tickets import TicketOffice
from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.base.errors import NetworkError, ResourceError
from atoll.protocol.phases.gossip import PhaseGossip
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.watch.link_files import LinkFiles
from atoll.protocol.watch.link_keeper import LinkKeeper
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.transition import Announcement, sign_transition
from tests.sim.network import SimNetwork

from ...sim.signer import FastSigner
from ..steered import SIGNER, Subfolders, steerable
from ..support.terminal import (
    no_daemon_threads,  # noqa: F401
    play,
)
from ..support.threads import no_threads  # noqa: F401
from ..swarm import manifest
from ..tickets import BOOTSTRAP, OWNER, TicketSwarm, with_tickets


@pytest.mark.slow_after(2)
def test_a_change_that_nobody_has_stored_is_an_error_and_is_stored_once_there_is_room():
    async def scenario(terminal):
        run = terminal.run

        def stored_changes(name):
            log = PhaseLog(run.manifest, SIGNER)
            log.load(bytes(run.disks[name].files["phases/records"]))
            return log.newest.number, len(log.announcements)

        await terminal.reach(1)
        run.disks["p0"].failing = errno.ENOSPC
        assert (await terminal.do("pause"))["given_to"] == 1
        run.disks["p1"].failing = errno.ENOSPC
        with pytest.raises(ResourceError, match="nobody could store the change"):
            await terminal.do("announce", "Hello", "")
        with pytest.raises(ResourceError, match="nobody could store the change"):
            await terminal.do("stop")
        assert (stored_changes("p0"), stored_changes("p1")) == ((0, 0), (1, 0))

    play(manifest(budget={"rounds": 40}), scenario, nodes=2)


def test_a_server_that_is_alone_stores_a_change_once_there_is_room():
    network, disk = SimNetwork(seed=1), MemoryDisk()
    first = steerable(manifest())

    async def program(transport):
        async with PhaseGossip(transport, PhaseLog(first, SIGNER), Subfolders(disk)) as gossip:
            empty, disk.failing = dict(disk.files), errno.ENOSPC
            await gossip.publish(sign_transition(Announcement(first.run_id, 1, "Hello", ""), SIGNER))
            await asyncio.sleep(60)
            assert disk.files == empty
            disk.failing = None
            await asyncio.sleep(60)
            assert bytes(disk.files["phases/records"]) == gossip.log.dump()

    async def main():
        await network.host("server").run(program)

    network.run(main())


def full_disk(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_ticket_command_fails_until_the_server_has_stored_it(tmp_path, monkeypatch):
    swarm = TicketSwarm(with_tickets(manifest()))
    address = RunAddress(swarm.manifest.run_id, [f"/ip4/127.0.0.1/tcp/1/p2p/{BOOTSTRAP.peer_id}"])

    async def organiser(transport):
        admission = swarm.admission_of("organiser", transport, FastSigner(transport.peer_id), [BOOTSTRAP])
        await admission.join("guest", swarm.issue(uses=0), 20.0)
        server = swarm.admissions["bootstrap"]
        await LinkKeeper(server._transport, server, swarm.manifest, tmp_path, lambda: None).serve()
        office = TicketOffice(address, swarm.manifest, OWNER, admission, 5.0, transport=transport)
        await office.issue(uses=1, seconds=600, label="ada")
        with monkeypatch.context() as patch:
            patch.setattr(swarm.files["bootstrap"], "_write", full_disk)
            for _ in range(2):  # The second time, the server has all entries in its memory already.
                with pytest.raises(ResourceError, match="a restart would undo"):
                    await office.revoke("ada")
        assert not swarm.files["bootstrap"].has_revocations()
        assert (await office.revoke("ada"))["stored_by"] == 1
        assert swarm.files["bootstrap"].has_revocations()

        with monkeypatch.context() as patch:
            patch.setattr(LinkFiles, "write", full_disk)
            with pytest.raises(NetworkError, match="no server has stored the new one"):
                await office.replace_link()
        assert len((await office.replace_link())["links"]) == 1
        link = LinkFiles(tmp_path).read()
        with monkeypatch.context() as patch:
            patch.setattr(swarm.files["bootstrap"], "_write", full_disk)
            with pytest.raises(ResourceError, match="a restart would undo"):
                await office.replace_link()
        assert link.issue.ticket.id in [row["id"] for row in (await office.replace_link())["revoked"]]

    async def main():
        await swarm.network.host("organiser").run(organiser)

    swarm.network.run(main())
