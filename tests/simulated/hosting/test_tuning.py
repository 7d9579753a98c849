"""The bar of the volunteers' compute, ``atoll run tune`` and the advised rates, against simulated runs."""

import asyncio
import statistics
from functools import partial
from types import SimpleNamespace

import pytest

from atoll.bootstrap.monitor.board import Board
from atoll.bootstrap.monitor.history import History
from atoll.organiser.steering.bans import propose_ban
from atoll.organiser.steering.proposal import Verdict
from atoll.organiser.tuning.commands import propose_tuning
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.counting.work import credited
from atoll.protocol.status.poller import Poller
from atoll.protocol.status.service import describe_run

from ...sim.signer import FastSigner
from ..lanes import staged_manifest
from ..real_scale import RealScale
from ..steered import SIGNER
from ..support.slow_links import LINK, shaped
from ..support.surveyed import ledger_shares, serving_reports, snapshot_of
from ..support.terminal import no_daemon_threads, play  # noqa: F401
from ..support.threads import no_threads  # noqa: F401
from ..swarm import Swarm, manifest
from ..time_ledger import TimeLedger


@pytest.fixture(autouse=True)
def feeds(monkeypatch):
    monkeypatch.setattr("atoll.organiser.tuning.commands.run_in_thread", asyncio.to_thread)
    with serving_reports() as found:
        yield found


def with_a_slow_link():
    return shaped((LINK / 8, LINK), is_declared=True)


def with_a_crowd_and_a_poisoner():
    rules = {"nodes": 4, "max_group": 4, "robust": True, "by": "tokens", "every": 3200, "grace": 0.0}
    run = manifest(round=rules, inner={"batch": 4}, model={"context": 10}, budget={"rounds": 1000})
    swarm = Swarm(run, steps=dict.fromkeys("abcdef", 0.3), rests=True, targets={"a": -10.0})
    for name in "abcd":
        swarm.add(name)
    for name in "ef":
        swarm.network.at(8.0, partial(swarm.add, name))
    return swarm


def with_a_crash():
    swarm = Swarm(manifest(budget={"rounds": 1000}), steps=dict.fromkeys("abcd", 0.3))
    for name in "abcd":
        swarm.add(name)
    swarm.network.at(64.0, lambda: swarm.hosts["d"].crash())
    return swarm


@pytest.mark.long
@pytest.mark.parametrize(
    ("make", "kinds"),
    [
        (with_a_slow_link, {"paused", "slow_links"}),
        pytest.param(with_a_crowd_and_a_poisoner, {"standing_by", "clipped"}, marks=pytest.mark.long),
        pytest.param(with_a_crash, {"failures"}, marks=pytest.mark.long),
    ],
)
def test_the_bar_of_the_status_and_of_the_page_agrees_with_the_ledger(make, kinds):
    swarm = make()
    board = Board(describe_run(swarm.manifest, "address"), History(None, "run"), clock=swarm.network.loop.time)

    async def monitor(transport):
        await Poller(transport, FastSigner(transport.peer_id), swarm.manifest).run(board.apply)

    async def main():
        swarm.network.host("monitor").run(monitor)
        await asyncio.sleep(20)
        ledger = TimeLedger(swarm, swarm.hosts, 0.13)
        await asyncio.sleep(75)
        survey, page = (await snapshot_of(swarm)).survey, board.view()["compute"]
        await asyncio.sleep(15)
        ledger.close()
        return survey, page, ledger

    survey, page, ledger = swarm.network.run(main())
    board.history.close()
    window = survey.testimony.window
    since, until = (swarm.committed_at[bytes.fromhex(row.id)] for row in (window.start, window.commits[-1]))
    truth = ledger_shares(ledger, swarm.steps, since, until, "slow_links" if "slow_links" in kinds else "failures")
    assert survey.use.rounds == page["rounds"] == 6
    assert survey.use.shares == pytest.approx(truth, abs=0.05)
    assert page["shares"] == pytest.approx(truth, abs=0.05)
    assert all(truth[kind] > 0.005 and survey.use.shares[kind] > 0.005 for kind in kinds), truth


@pytest.mark.long
def test_a_run_on_slow_links_is_measured_tuned_and_then_left_alone():
    async def scenario(terminal):
        for host in terminal.run.hosts.values():
            host.bandwidth(upload=LINK, download=LINK)
        early = await propose_tuning(await terminal.open())
        assert isinstance(early, Verdict)
        assert "Nothing can be advised now" in early.lines[0]
        await terminal.reach(7)
        before, text = await terminal.status()
        assert before["compute"]["shares"]["paused"] > 0.4
        assert "paused for rounds" in text
        done = await terminal.do(propose_tuning)
        assert (done["followed"], done["changes"]["codec.name"]["before"]) == (3, "float32")
        assert any("the run finishes in" in line for line in terminal.lines)
        await terminal.reach(done["outer_step"] + 7)
        again = await propose_tuning(await terminal.open())
        assert isinstance(again, Verdict), again.describe()
        now = again.to_json()["current"]
        assert now["merged_share"] > 0.8  # Overlap would bring more, but the first change has used up the limit.
        assert now["tokens_per_second"] == pytest.approx(done["tuned"]["tokens_per_second"], rel=0.15)
        assert now["tokens_per_second"] > 1.5 * done["current"]["tokens_per_second"]

    codec, rules = {"name": "float32"}, {"pace": "majority"}
    play(
        manifest(parameters=1 << 16, state={"chunk": 4096}, codec=codec, round=rules, budget={"rounds": 400}), scenario
    )


def test_a_run_with_stages_is_refused():
    async def scenario(terminal):
        await asyncio.sleep(10)
        with pytest.raises(UsageError, match="with stages cannot be planned"):
            await propose_tuning(await terminal.open())

    play(staged_manifest(2, rounds=100, quorum=1), scenario, nodes=2)


@pytest.mark.long
@pytest.mark.parametrize("codec", ["int8", "float32"])
def test_a_newcomer_with_the_advised_rates_gets_all_its_work_averaged(codec):
    """A model of 34 million parameters, on links of 100 Mbit/s.

    The transfers must take seconds, because latency and the simulated links' queues delay each receipt by tenths of
    a second. The advised upload leaves 18 % of a round for that, so a delay of 0.3 s needs a round of 1.7 s.
    """
    run = manifest(
        parameters=1 << 15,
        state={"chunk": 1024, "checkpoint_every": 10},
        codec={"name": codec},
        budget={"rounds": 1000},
        round={"pace": "majority"},
    )
    scale = RealScale(run, 1024)
    swarm = Swarm(run, bandwidth=100e6 / 8, steps=dict.fromkeys("abcd", 1.5), scale=scale.network)

    def told(name):
        return [fields for _, teller, event, fields in swarm.events if (teller, event) == (name, "link")][-1]

    def shares_of(name):
        """Return the share of a peer's update in each of the last commits, or 0 where it is missing."""
        commits = [fields for _, teller, event, fields in swarm.events if (teller, event) == ("a", "commit")]
        return [commit["contributors"].get(swarm.hosts[name].peer_id, 0.0) for commit in commits[-12:]]

    async def main():
        for name in "abc":
            swarm.add(name)
        await asyncio.sleep(650)
        advice = told("a")
        swarm.add("d", upload=scale.factor * advice["needed_upload"], download=scale.factor * advice["needed_download"])
        await asyncio.sleep(1000)

    with scale.applied():
        swarm.network.run(main())
    own, other = (statistics.fmean(shares_of(name)) for name in "da")
    assert own > 0.9 * other


@pytest.mark.slow
def test_a_member_that_is_clipped_away_earns_nothing_is_named_and_needs_no_rewind(monkeypatch):
    monkeypatch.setattr("atoll.protocol.rules.tables.access_section.check_peer_id", str)
    monkeypatch.setattr("atoll.organiser.verify.Ed25519Signer", SimpleNamespace(generate=lambda: SIGNER))

    async def scenario(terminal):
        await terminal.reach(7)
        judge = terminal.run.judges[terminal.run.manifest.run_id]
        for commit in judge.chain(judge.best_head().id):
            credits = dict(zip(commit.body.roster.peers, credited(commit.body, judge.manifest), strict=True))
            assert not credits.get("sim-p4")

        text = "\n".join((await propose_tuning(await terminal.open())).describe())
        assert "The node p4 was clipped heavily in" in text
        assert "  atoll run ban ADDRESS --key owner.key sim-p4" in text
        assert "--speed" not in text

        done = await terminal.do(propose_ban, ["p4"])
        assert (done["rewind_to"], done["merged_share"], done["model_share"]) == (None, 0, 0)
        assert "0.0% of the banned work has passed clipping" in "\n".join(terminal.lines)
        assert "atoll run rewind" not in "\n".join(terminal.lines)

        honest = await propose_ban(await terminal.open(), ["p3"])
        assert honest.fields["rewind_to"] == 0
        assert honest.fields["merged_share"] > 0.8
        assert honest.fields["model_share"] == pytest.approx(0.25, abs=0.05)

    rules = {"robust": True, "allowance": 1, "nodes": 5, "quorum": 3}
    first = manifest(round=rules, inner={"batch": 4}, budget={"rounds": 400})
    play(first, scenario, nodes=5, targets={"p4": -3000.0})
