"""`examples/check_run.py` follows a run with tickets through every kind of change, and refuses forged records."""

import asyncio
import shutil

import pytest
from blake3 import blake3
from examples import check_run
from msgspec import msgpack
from msgspec.structs import replace

from atoll.protocol.wire.delegation import Delegation, grant
from atoll.protocol.wire.transition import sign_transition
from tests.sim.host import EPOCH

from ...sim.signer import FastSigner
from ..steered import SIGNER
from ..support.paused_run import EXPIRES, LIES, sealed_pause
from ..support.served_run import ServedRun
from ..support.tuned_run import NODES, TunedRun
from ..swarm import LAYERS, manifest
from ..tickets import SECOND

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif("config.getoption('--luck')", reason="the script computes the true run id by itself"),
]

STRANGER = FastSigner("stranger")


class RunByLink(TunedRun):
    """A robust run with tickets and two fragments, which a second server may tune."""

    add = ServedRun.add

    def __init__(self, folder):
        super().__init__(
            folder,
            access={"admit": "ticket"},
            round={"robust": True, "allowance": 1, "fragments": 2},
            state={"layers": LAYERS, "theta0": manifest(round={"fragments": 2}).state.theta0},
            tuning={"server": SECOND.peer_id, "expires": EXPIRES, "changes": 5, "keep": ["round.overlap"]},
        )
        self.server = FastSigner(SECOND.peer_id)
        self.forgeries = {}

    async def tuning(self, *, server=None, **changes):
        """Return a change by a server, with the consent of all members."""
        assert await self.until(lambda: self.bases(self.log.newest, among=["p0", "p1"])[0], 60)
        self.server, permitted = server or self.server, self.server
        proposal = self.proposal(self.bases(self.log.newest, among=["p0", "p1"])[0], **changes)
        self.server = permitted
        return self.completed(proposal, enumerate)

    async def forge(self):
        """Keep records that could follow the newest phase, but for one flaw each."""
        self.forgeries["stranger's tuning"] = await self.tuning(server=STRANGER)
        self.forgeries["untunable key"] = await self.tuning(round={"silence": 9.0})
        self.forgeries["kept key"] = await self.tuning(round={"overlap": 2})
        self.forgeries["late tuning"] = await self.tuning(late=EXPIRES)

        phase, now = self.log.newest, EPOCH + self.network.loop.time()
        [base] = self.bases(phase, among=["p0", "p1"])[0]
        pause = phase.next_transition("pause", [base], now=now)
        anchoring = grant(Delegation(self.manifest.run_id, STRANGER.peer_id, 0, EXPIRES), SIGNER)
        self.forgeries["stranger's change"] = sign_transition(pause, STRANGER)
        self.forgeries["pause without the right"] = sign_transition(pause, STRANGER, anchoring)
        for name in ("weights", "counters"):
            self.forgeries[f"false {name}"] = sign_transition(replace(pause, bases=[LIES[name](base)]), SIGNER)


@pytest.fixture(autouse=True)
def simulated_signatures(monkeypatch):
    """Simulated peers sign with `FastSigner`. The tests of stored runs cover real signatures."""
    real = check_run.has_signed
    monkeypatch.setattr(check_run, "has_signed", lambda *signed: SIGNER.verify(*signed) or real(*signed))


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    run = RunByLink(tmp_path_factory.mktemp("server"))
    everybody = [*NODES, "archive"]

    async def main():
        await run.train(3)
        sparse = {"name": "sparse", "version": 2, "error_feedback": 0.95}
        await run.publish(await run.tuning(codec=sparse, outer={"optimizer": "sgd", "momentum": 0.0}), everybody)
        await run.train(3)
        await run.change("extend", budget={"rounds": 2000})
        await run.train(4)
        await run.change("rewind", codec={"name": "int4", "version": 1}, outer={"optimizer": "nesterov"})
        await run.train(3)
        assert await run.until(lambda: run.bases(run.log.newest)[0], 60)
        await run.publish(sealed_pause(run, run.bases(run.log.newest)[0][0]), everybody)
        await asyncio.sleep(5)
        await run.change("resume", outer={"momentum": 0.5})
        await run.train(3)
        await run.forge()
        await asyncio.sleep(1)

    run.play(main)
    return run


@pytest.fixture
def folder(run, tmp_path):
    return shutil.copytree(run.folder, tmp_path / "copy")


def newest_commit(folder):
    return check_run.read_history(max(check_run.read_phases(folder), key=check_run.Phase.rank))[-1]


def test_the_script_arrives_at_the_digest_of_the_nodes(run, capsys):
    check_run.check_run(run.folder)
    lines = capsys.readouterr().out.splitlines()
    changes = [(line.split()[1], line.split()[-1]) for line in lines if line.startswith("change")]
    assert changes == [
        ("set", "server"),
        ("extend", "organiser"),
        ("rewind", "organiser"),
        ("pause", "server"),
        ("resume", "organiser"),
    ]
    [digest] = run.judges[run.log.newest.id].digests[newest_commit(run.folder).id.hex()]
    assert lines[-2:] == [
        f"digest  {digest}",
        "OK: these weights follow from the initial weights and the signed averages",
    ]


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("stranger's tuning", "without the organiser's permission"),
        ("late tuning", "without the organiser's permission"),
        ("untunable key", "round.silence.*the server may not change"),
        ("kept key", "round.overlap.*the server may not change"),
        ("stranger's change", "has an invalid signature"),
        ("pause without the right", "without the organiser's permission"),
        ("false weights", "states other weights than the replay gives"),
        ("false counters", "does not start from a state of the run"),
    ],
)
def test_a_forged_change_is_refused(run, folder, name, reason):
    path = folder / "phases/records"
    path.write_bytes(msgpack.encode([*msgpack.decode(path.read_bytes()), run.forgeries[name]]))
    with pytest.raises(check_run.CheckError, match=f"change 6 .*{reason}"):
        check_run.check_run(folder)


def forge_badge(flaw, badge, peer, run_id):
    """Return a badge with one flaw. Whoever comes later in the row of signers signs it all the same."""
    _, (ticket, _, _), granter, granted, _ = badge

    def signed(signer, name, *fields):
        key = STRANGER if flaw == name else FastSigner(signer)
        return [*fields, key.sign(f"atoll {name} 1\0".encode() + run_id + msgpack.encode(fields))]

    if flaw == "granter":
        granter = STRANGER.peer_id
    ticket = signed(SIGNER.peer_id, "ticket", *ticket[:4])
    claim = signed(ticket[0], "claim", ticket, STRANGER.peer_id if flaw == "peer" else peer)
    return ["seat", *signed(granter, "seat", claim, granter, granted)]


@pytest.mark.parametrize("flaw", [None, "ticket", "claim", "seat", "granter", "peer"])
def test_a_forged_invitation_is_refused_although_all_nodes_have_signed_the_round(run, folder, flaw):
    last = newest_commit(folder)
    [path] = last.phase.folder.glob(f"history/lineage/*-{last.id.hex()[:16]}.commit")
    body, _ = msgpack.decode(path.read_bytes())
    members = body[7][6]
    peer, nonce, *_ = members[0]
    members[0][1] = bytes(16) + msgpack.encode(forge_badge(flaw, msgpack.decode(nonce[16:]), peer, last.phase.run_id))
    message = b"atoll vote 1\0" + blake3(msgpack.encode(body)).digest()
    votes = [[position, FastSigner(member[0]).sign(message)] for position, member in enumerate(members)]
    path.write_bytes(msgpack.encode([body, votes]))
    (last.phase.folder / "store/head").unlink()

    if flaw is None:
        assert newest_commit(folder).body.roster.members[0].nonce == members[0][1]
    else:
        with pytest.raises(check_run.CheckError, match="has no valid invitation"):
            check_run.check_run(folder)
