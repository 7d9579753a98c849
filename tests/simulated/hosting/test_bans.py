"""``atoll run ban`` against a simulated run. The banned peers ignore their ban, and keep trying to take part."""

import asyncio
from types import SimpleNamespace

import pytest

from atoll.node.runtime.checks.doctor import _check_ban
from atoll.organiser import verify
from atoll.organiser.steering.bans import find_peer, propose_ban, propose_unban
from atoll.organiser.steering.changes import Change
from atoll.protocol.base.errors import Banned, NetworkError, TicketRefused, UsageError
from atoll.protocol.rules.phases import check_not_banned
from atoll.protocol.watch.lies import LieRow
from atoll.protocol.wire.box import make_pass, remember_box
from atoll.protocol.wire.identity import Ed25519Signer, load_or_create_identity
from tests.support.patching import override

from ...sim.signer import FastSigner
from ..lanes import StagedRun, staged_manifest
from ..steered import SIGNER
from ..support.terminal import NOTHING, no_daemon_threads, play  # noqa: F401
from ..support.threads import no_threads  # noqa: F401
from ..swarm import manifest

LONG = {"rounds": 1000}
A, B = (Ed25519Signer.from_seed(bytes([seed]) * 32).peer_id for seed in (201, 202))


@pytest.fixture(autouse=True)
def simulated_identities(monkeypatch):
    monkeypatch.setattr("atoll.protocol.rules.tables.access_section.check_peer_id", str)
    monkeypatch.setattr(verify, "Ed25519Signer", SimpleNamespace(generate=lambda: SIGNER))


async def members_from_now(terminal, rounds=3):
    """Return the members of all commits of the newest phase, after some more of them."""
    run, phase = terminal.run, terminal.run.log.newest
    await terminal.reach(max(run.outer_step(), phase.outer_step) + rounds)
    judge = run.judges[phase.id]
    return {member.peer for commit in judge.chain(judge.best_head().id) for member in commit.body.roster.members}


@pytest.mark.slow
@pytest.mark.parametrize("admit", ["open", "ticket"])
def test_a_ban_outlasts_a_rewind_and_a_change_until_it_is_lifted(admit):
    async def scenario(terminal):
        run = terminal.run
        await terminal.reach(2)
        run.add("late")
        await terminal.reach(7)
        judge = run.judges[run.manifest.run_id]
        bodies = [commit.body for commit in judge.chain(judge.best_head().id) if commit.body.chunks]
        first = next(b.outer_step - 1 for b in bodies if any(one.peer == "sim-late" for one in b.roster.members))
        done = await terminal.do(propose_ban, ["…m-late"], reason="it\nlied")
        assert done["peers"] == [{"peer": "sim-late", "name": "late", "first_step": first, "lie_step": None}]
        assert (done["action"], done["can_return"], done["rewind_to"]) == ("ban", admit == "open", first)
        assert f"  atoll run rewind ADDRESS --key owner.key --to {first}" in terminal.lines
        assert await members_from_now(terminal, 1) == {"sim-p0", "sim-p1"}
        await terminal.do("rewind", done["rewind_to"], NOTHING)
        await terminal.do("set", Change.read(["outer.lr=0.5"]))
        assert await members_from_now(terminal) == {"sim-p0", "sim-p1"}
        assert not run.followers["p0"].gossip.transport.admission.admits("sim-late")
        with pytest.raises(Banned, match=f"at outer step {done['outer_step']}, with the reason: it lied"):
            check_not_banned(run.followers["late"].gossip.log.newest.manifest, "sim-late")
        assert (await terminal.status())[0]["banned"] == ["sim-late"]
        with pytest.raises(UsageError, match="banned already"):
            await terminal.do(propose_ban, ["sim-late"])
        with pytest.raises(UsageError, match="lists the banned nodes"):
            await terminal.do(propose_unban, ["sim-p0"])
        await terminal.do(propose_unban, ["sim-late"])
        run.restart("late")
        assert "sim-late" in await members_from_now(terminal, 8)

    play(manifest(budget=LONG), scenario, nodes=2, admit=admit)


@pytest.mark.slow
def test_without_the_first_commits_the_advice_admits_it_and_names_the_lie(monkeypatch):
    async def scenario(terminal):
        async def proven(*_):
            return [LieRow("sim-p2", terminal.run.manifest.run_id.hex(), 0, 0, 1, lied)]

        monkeypatch.setattr("atoll.organiser.steering.bans.ask_lies", proven)
        await terminal.reach(22)
        lied = terminal.run.outer_step() - 1
        done = await terminal.do(propose_ban, ["p2"])
        text, (row,) = "\n".join(terminal.lines), done["peers"]
        assert 0 < row["first_step"] < row["lie_step"] == lied
        assert "as far as the rounds that could be fetched show" in text
        assert f"`atoll run rewind ADDRESS --key owner.key --to {lied}` undoes everything since" in text
        await terminal.do("rewind", done["rewind_to"], NOTHING)

    play(manifest(budget=LONG), scenario)


def test_one_user_of_a_public_invitation_is_removed():
    async def scenario(terminal):
        run, public = terminal.run, terminal.run.root.issue(uses=5)
        override(run.root, "issue", lambda: public)
        for name in ("p0", "p1", "p2"):
            run.add(name)
        await terminal.reach(4)
        done = await terminal.do(propose_ban, ["p2"])
        assert "has 2 uses left, so its holder can return under a new identity" in done["warnings"][0]
        assert f"`atoll ticket revoke ADDRESS {public.ticket.id} --key owner.key`" in done["warnings"][0]
        assert await members_from_now(terminal) == {"sim-p0", "sim-p1"}

    play(manifest(budget=LONG), scenario, nodes=0, admit="ticket")


def test_a_ban_before_the_first_commit():
    async def scenario(terminal):
        await asyncio.sleep(15)
        done = await terminal.do(propose_ban, ["p1"])
        assert (done["outer_step"], done["rewind_to"]) == (0, None)
        assert "a round needs 3 nodes, and 1 are present" in done["warnings"]
        terminal.run.add("p2")
        terminal.run.add("p3")
        assert await members_from_now(terminal) == {"sim-p0", "sim-p2", "sim-p3"}

    play(manifest(budget=LONG, round={"quorum": 3}), scenario, nodes=2)


@pytest.mark.parametrize("absent", [2, 3])
def test_settings_change_before_the_first_commit_unless_a_quorum_has_left(absent, monkeypatch):
    async def remembered(*_):
        return dict.fromkeys(["sim-p0", "sim-p1", *map(str, range(absent))], "name")

    async def scenario(terminal):
        await asyncio.sleep(15)
        if absent == 3:
            with pytest.raises(NetworkError, match=r"offline may be further.*add --rewind STEP"):
                await terminal.do(propose_ban, ["p1"])
        else:
            await terminal.do("set", Change.read(["round.quorum=2"]))
            await terminal.reach(2)

    monkeypatch.setattr("atoll.organiser.steering.run_view.fetch_names", remembered)
    play(manifest(budget=LONG, round={"quorum": 3}), scenario, nodes=2)


def test_a_finished_run_needs_the_rewind_with_the_ban():
    async def scenario(terminal):
        await terminal.reach(4)
        with pytest.raises(UsageError, match="add --rewind STEP"):
            await terminal.do(propose_ban, ["p2"])
        await terminal.do(propose_ban, ["p2"], to=1)
        assert terminal.run.log.newest.last_rewind == 1
        assert await members_from_now(terminal, 1) == {"sim-p0", "sim-p1"}

    play(manifest(budget={"rounds": 4}), scenario)


@pytest.mark.slow
def test_naming_one_node_of_a_box_removes_the_box_from_all_stages(monkeypatch):
    box, nodes = Ed25519Signer.from_seed(bytes([201]) * 32), [A, "sim-box/1"]

    def signer_of(run, name, transport):
        signer, peer = FastSigner(transport.peer_id), transport.peer_id
        if peer in nodes:
            signer.box_pass = make_pass(run.manifest.first.run_id, box, peer, nodes.index(peer), 2)
        return signer

    def members(run):
        peers = [peer for index in range(2) for _, peer in run.running(run.log.newest, index) if peer.head.height]
        return {one.peer for peer in peers for one in peer.store.commit(peer.head.id).body.roster.members}

    async def scenario(terminal):
        run = terminal.run
        run.add("box/0", peer_id=A)
        run.add("box/1")
        assert await run.until(lambda: run.outer_step() > 2 and members(run) >= set(nodes), 300)
        await asyncio.sleep(10)
        reports = await verify.verify_chains(terminal.client, 5.0, replay=False, on_progress=lambda *_: None)
        assert {peer for one in reports for peer in one.report.contributors} == {A, "sim-p0", "sim-p1"}
        proposal = await propose_ban(await terminal.open(), ["box/1"])  # Only the commits have shown its pass so far.
        assert [(row["peer"], row["first_step"] is None) for row in proposal.fields["peers"]] == [(A, False)]
        # A real DHT notes the passes in the records that it stores.
        shown = make_pass(run.manifest.run_id, box, nodes[1], 1, 2)
        for host in run.network.hosts.values():
            remember_box(host.transport.passes, run.manifest.run_id, nodes[1], shown, bool)
        done = await terminal.do(propose_ban, ["box/1"])
        await terminal.reach(done["outer_step"] + 3)
        assert members(run) == {"sim-p0", "sim-p1"}

    monkeypatch.setattr(StagedRun, "_signer", signer_of)
    play(staged_manifest(2, rounds=100, quorum=1), scenario, nodes=2)


def test_doctor_reports_the_ban_of_a_state_folder(tmp_path):
    key = tmp_path / "identity.key"
    assert _check_ban(manifest(access={"banned": [A]}), key) is None
    own = load_or_create_identity(key).peer_id
    assert _check_ban(manifest(access={"banned": [A]}), key) is None
    assert "banned this node" in _check_ban(manifest(access={"banned": [own]}), key).message


@pytest.mark.parametrize("text", [A, A[:14], A[-6:], f"…{A[-6:]}", " brave otter "])
def test_a_peer_is_found_as_status_shows_it(text):
    assert find_peer(text, {A: "brave otter", B: A}, "") == A


@pytest.mark.parametrize(
    ("text", "error"), [("12D3KooW", "fits 2 nodes"), (A[-6:], "fits 2 nodes"), (A[-5:], "no node"), ("", "no node")]
)
def test_an_unclear_name_is_refused(text, error):
    with pytest.raises(UsageError, match=error):
        find_peer(text, {A: "", B: A[-6:]}, "")


def test_a_closed_invitation_keeps_its_other_users_and_admits_nobody_new():
    async def scenario(terminal):
        run, public = terminal.run, terminal.run.root.issue(uses=5)
        override(run.root, "issue", lambda: public)
        for name in ("p0", "p1", "p2"):
            run.add(name)
        await terminal.reach(2)
        done = await terminal.do(propose_ban, ["p2"], closes=True)
        assert (done["can_return"], done["warnings"]) == (False, [])
        run.root.admissions["bootstrap"].restrict(run.log.admits)  # This bootstrap peer follows no phases.
        run.root.invitations["again"] = public

        async def again(transport):
            with pytest.raises(TicketRefused, match="or was closed"):
                await run.root.admit("again", transport)

        await run.network.host("again").run(again)
        await terminal.reach(done["outer_step"] + 2)

    play(manifest(budget=LONG), scenario, nodes=0, admit="ticket")
