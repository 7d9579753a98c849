"""What the page, the metrics and the alerts make of the auditor's records."""

import contextlib
import time

import pytest
from msgspec.structs import replace

from atoll.bootstrap.monitor.alerts.conditions import DAY, HOUR, MINUTE
from atoll.bootstrap.monitor.metrics import RunCollector
from atoll.bootstrap.monitor.verdict import Verdict, with_uncredited
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.audit.records import Activity, ShortRecord, TrackRecord, UnconfirmedRecord
from atoll.protocol.membership.newcomers import Admissions
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.audits import audits_of
from atoll.protocol.status.view.sentences import describe_audits
from atoll.protocol.wire.identity import Ed25519Signer
from tests.simulated.swarm import manifest
from tests.support.browser import CHROMIUM, MonitorProcess, chromium, open_page

from .alerted import ADDRESS, NODES, STEERED, Run
from .audit_books import AUDITOR, FIGURES, auditable, audits, book_of, named
from .runs import peer, peer_id, steps

CHEAT, HONEST = peer_id(0), peer_id(1)
FAILED = "A node has failed its audits"
STOPPED = "The audits have stopped"
MARKUP = "<img src=x onerror=alert(1)> @everyone https://example.org"


@pytest.fixture
def run():
    run = Run()
    with contextlib.closing(run.history):
        run.go(20 * MINUTE)
        yield run


def alive(run, *records, **table):
    """Return audits with these records, whose auditor never falls silent."""
    return replace(audits(*records, now=run.now, **table), active_at=run.now + 100 * DAY)


def metrics_of(run):
    return {metric.name: metric.samples for metric in RunCollector(run.board).collect()}


def test_a_named_member_keeps_only_its_checked_credit(run):
    records = named(CHEAT, passed=1, checked_tokens=700, checked_step=7), TrackRecord(HONEST, 3, 900)
    run.go(MINUTE, audits=alive(run, *records, Activity(audits=6)))
    page = run.board.view()
    rows = [(row["tokens"], row["counted_tokens"], row["share"], row["passed_audits"]) for row in page["leaderboard"]]
    assert rows == [(2100, 2100, 0.75, 3), (700, 2100, 0.25, 1)]
    assert page["leaderboard"][1]["marks"] == ["failed audits", "removed"]
    assert page["leaderboard_complete"]
    assert [(row["tokens"], row["passed_audits"]) for row in page["peers"]] == [(2100, 3), (700, 1), (0, 0), (0, 0)]
    (suspect,) = page["suspects"]
    assert FIGURES in suspect["finding"]
    assert (suspect["name"], suspect["removed"], suspect["command"]) == ("node-0", True, None)
    metrics = metrics_of(run)
    assert [sample.value for sample in metrics["atoll_contributed_tokens"]] == [2100, 700]
    assert (metrics["atoll_audits"][0].value, metrics["atoll_removed_members"][0].value) == (6, 1)

    run.go(MINUTE, advances=False, audits=alive(run, replace(records[0], failed=())))
    assert [row["tokens"] for row in run.board.view()["leaderboard"]] == [2100, 2100]


def test_the_leaderboard_stands_when_nobody_has_credit(run):
    run.go(MINUTE, audits=alive(run, named(CHEAT), named(HONEST)))
    assert [(row["tokens"], row["share"]) for row in run.board.view()["leaderboard"]] == [(0, 0), (0, 0)]


def test_withheld_evidence_is_shown_without_a_mark_a_command_or_an_alert(run):
    withheld = alive(run, TrackRecord(CHEAT, withheld=3), TrackRecord(HONEST, withheld=2))
    assert run.go(10 * MINUTE, audits=withheld) == []
    page = run.board.view()
    assert [(row["peer"], row["kind"], row["command"]) for row in page["suspects"]] == [(CHEAT, "no evidence", None)]
    assert [(row["tokens"], row["marks"]) for row in page["leaderboard"]] == [(3000, [])] * 2


@pytest.mark.parametrize(
    ("restorable", "target"), [([(0, 0), (5, 20)], 7), ([(0, 0), (4, 4), (9, 20)], 4), ([(9, 20)], None), ([], None)]
)
def test_a_removal_is_told_with_its_figures_its_undoing_and_a_rewind(run, restorable, target):
    peers = [replace(NODES[0], name=MARKUP), *NODES[1:]]
    removal = alive(run, named(CHEAT, checked_step=7))
    assert run.go(5 * MINUTE, peers=peers, audits=removal, restorable=restorable) == [FAILED]
    text, commands = run.messages[-1].body.split("\n\n")
    assert FIGURES in text
    assert "was removed" in text
    assert not [part for part in ("<", "@", "://") if part in text]
    expected = [f"atoll run unban {ADDRESS} --key owner.key {CHEAT}"]
    if target is not None:
        expected.append(f"atoll run rewind {ADDRESS} --key owner.key --to {target}")
    assert commands.splitlines() == expected
    assert {sample.labels["kind"] for sample in metrics_of(run)["atoll_alert"] if sample.value} == {"failed_audits"}


def test_a_rewind_is_no_longer_advised_once_it_was_made(run):
    fields = {"audits": alive(run, named(CHEAT, checked_step=15)), "restorable": [(0, 20)]}
    for step, is_advised in ((16, True), (15, False)):
        run.step = step
        run.change("running", "rewind")
        run.go(MINUTE, advances=False, **fields)
        assert ("rewind" in run.board.view()["alerts"][0]["command"]) == is_advised


def test_a_member_that_is_only_named_stays_an_alert_until_it_is_banned(run):
    naming = alive(run, named(CHEAT), remove=False)
    assert run.go(2 * DAY, tick=HOUR, audits=naming).count(FAILED) == 1
    (alert,) = run.board.view()["alerts"]
    assert alert["command"] == f"atoll run ban ADDRESS --key owner.key {CHEAT}"
    assert "removed" not in alert["text"]
    run.info = replace(run.info, banned=(CHEAT,))
    assert run.go(10 * MINUTE, audits=naming) == ["No failed audit needs you now"]


def test_an_invited_member_that_has_lost_credit_is_an_alert_with_the_evidence_and_the_ban(run):
    finding = alive(run, ShortRecord(CHEAT, passed=2, checked_step=7, share=0.25))
    assert len(run.go(HOUR, audits=finding)) == 1
    (alert,) = run.board.view()["alerts"]
    assert "since its last pass at outer step 7. Until it passes, it is credited with 25%" in alert["text"]
    assert alert["command"].splitlines()[0] == f"atoll run ban ADDRESS --key owner.key {CHEAT}"
    assert "removed" not in alert["text"]


def test_an_unconfirmed_claim_accuses_nobody_and_is_an_alert_with_the_tokens_to_give_back(run):
    finding = alive(run, UnconfirmedRecord(CHEAT, share=0.125, tokens=7000))
    assert run.go(HOUR, audits=finding) == ["A large claim is unconfirmed"]
    page = run.board.view()
    extension = "atoll run extend ADDRESS --key owner.key --tokens 7000"
    assert page["alerts"][0]["command"].splitlines() == [f"atoll run ban ADDRESS --key owner.key {CHEAT}", extension]
    leader = page["leaderboard"][-1]
    assert (leader["tokens"], leader["marks"]) == (round(leader["counted_tokens"] / 8), [])

    run.info = replace(run.info, banned=(CHEAT,))
    assert run.go(10 * MINUTE, audits=finding) == ["No such claim goes on"]
    (suspect,) = run.board.view()["suspects"]
    assert (suspect["kind"], suspect["command"], suspect["extension"]) == ("unconfirmed claim", None, extension)


def test_the_verdict_says_how_much_of_the_run_the_audits_have_not_found():
    level = Verdict("level", "It had levelled off.")
    assert with_uncredited(level, 1100, 1095) == level
    verdict = with_uncredited(level, 1100, 400)
    assert "have not found 64% of the work" in verdict.text
    assert verdict.command == "atoll run extend ADDRESS --key owner.key --tokens 700"
    assert with_uncredited(Verdict("risen", "It has risen."), 1100, 400).command is None


def test_many_removals_give_few_short_messages_and_the_alert_ends(run):
    removals = alive(run)
    for number in range(60):
        new = alive(run, named(peer_id(100 + number)))
        records, named_at = removals.records | new.records, removals.named_at | new.named_at
        removals = replace(new, records=records, named_at=named_at, removed=frozenset(records))
        run.go(5 * MINUTE, tick=5 * MINUTE, audits=removals)
    run.go(2 * DAY, tick=HOUR, audits=removals)
    bodies = [message.body for message in run.messages if FAILED in message.title]
    assert len(bodies) == 5
    assert "list 57 more" in bodies[-1]
    assert peer_id(159) in bodies[-1]
    assert max(map(len, bodies)) < 2000
    assert run.board.view()["alerts"] == []


def test_a_silent_auditor_is_an_alert_only_while_the_run_trains(run):
    report = audits(Activity(audits=2, audited_at=int(run.now)), now=run.now)
    assert run.go(29 * MINUTE, audits=report) == []
    assert run.go(3 * MINUTE, audits=report) == [STOPPED]
    assert "silent for 31.0 min" in run.messages[-1].body
    assert f"atoll run audit {ADDRESS} --key owner.key --auditor NAME" in run.messages[-1].body
    assert run.board.view()["audits"]["silent"]
    assert run.go(10 * MINUTE, audits=alive(run)) == ["The auditor needs no more attention"]
    run.change("paused", "pause")
    assert run.go(HOUR, advances=False, audits=report) == []
    assert not run.board.view()["audits"]["silent"]


def test_an_auditor_that_never_starts_is_an_alert(run):
    assert run.go(20 * MINUTE, audits=audits()) == [STOPPED]
    assert "has not reported" in run.messages[-1].body


def test_the_page_and_an_alert_say_that_strangers_cannot_enter(run):
    seats = Admissions(trusted=1, newcomers=1, waiting=4, is_protected=False, has_auditor=False)
    assert run.go(15 * MINUTE, audits=replace(alive(run, Activity()), seats=seats)) == ["Volunteers cannot enter"]
    shown = run.board.view()["audits"]["seats"]
    assert (shown["waiting"], shown["protected"]) == (4, False)
    assert "unprotected" in shown["summary"]


def test_strangers_that_fill_the_quorum_without_an_auditor_are_an_alert_though_nobody_waits(run):
    seats = Admissions(trusted=0, newcomers=2, waiting=0, is_protected=False, has_auditor=False)
    assert run.go(15 * MINUTE, audits=replace(alive(run, Activity()), seats=seats)) == ["Volunteers cannot enter"]
    assert "admitted as the quorum needs. The run is unprotected" in run.messages[-1].body


def test_an_obstacle_is_told_without_addresses_or_markup(run):
    blocked = alive(run, Activity(obstacle=f"no data from 192.0.2.7 {MARKUP}"))
    assert run.go(20 * MINUTE, audits=blocked) == [STOPPED]
    text = run.messages[-1].body.split("\n\n")[0]
    assert "no data from" in text
    assert not [part for part in ("<", "@", "://", "192") if part in text]
    assert "192" not in str(run.board.view()["audits"])


def test_a_new_auditor_does_not_inherit_the_last_ones_report():
    earlier = book_of([Activity(audits=2, obstacle="no memory")], auditor=Ed25519Signer.generate())
    found = audits_of(earlier, Phase.first_of(auditable(audit={"auditor": AUDITOR.peer_id})))
    assert (found.active_at, found.activity.obstacle, found.activity.audits) == (None, "", 0)


@pytest.mark.parametrize(
    ("signed", "words"),
    [
        (auditable(), "can appoint an auditor with `atoll run audit ADDRESS"),
        (manifest(), "because it has no robust merging."),
    ],
)
def test_a_run_without_an_auditor_says_why(signed, words):
    found = audits_of(AuditBook(), Phase.first_of(signed))
    assert words in describe_audits(found, {}, 0.0)
    assert found.passed(CHEAT) is None


@pytest.mark.long
@pytest.mark.skipif(CHROMIUM is None, reason="needs chromium")
def test_the_page_shows_audits_and_keeps_peers_text_as_text(tmp_path):
    now = time.time()
    peers = [peer(0, name=MARKUP), peer(1), peer(2), replace(peer(3), peer=AUDITOR.peer_id, name=MARKUP)]
    update = steps(1, 20, peers[:3], start=now - 200)
    update.peers, update.restorable = peers, [(0, 20)]
    activity = Activity(audits=6, obstacle=MARKUP, audited_at=int(now) - 300)
    cheat = named(CHEAT, passed=1, checked_tokens=700, checked_step=7)
    update.audits = audits(cheat, TrackRecord(HONEST, 3), TrackRecord(peer_id(2), withheld=3), activity, now=now)
    with MonitorProcess(STEERED, tmp_path) as monitor, chromium() as browser:
        monitor.send(update)
        page, problems = open_page(browser, monitor.url, viewport={"width": 360, "height": 740})
        page.wait_for_selector("#audits-column")
        assert page.inner_text("#audits").count(MARKUP) == 2
        assert "passed 1 audit · 1.3K unchecked tokens are not credited" in page.inner_text("#leaderboard")
        assert page.locator("#peers td:nth-child(8)").all_text_contents() == ["3", "0", "1", "0"]
        assert "; it was removed. The organiser can restore its credit with:" in page.inner_text("#suspects")
        assert "--to 7" in page.inner_text("#alerts")
        assert page.evaluate("document.documentElement.scrollWidth") == 360
        page.set_viewport_size({"width": 1200, "height": 900})
        page.screenshot(path=tmp_path / "audits.png", full_page=True)
    assert problems == []
