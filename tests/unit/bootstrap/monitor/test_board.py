"""The view of a run, and its stored history."""

import contextlib
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from atoll.bootstrap.monitor.board import Board
from atoll.bootstrap.monitor.curves import CURVE_POINTS
from atoll.bootstrap.monitor.history import History
from atoll.protocol.membership.names import NameBook
from atoll.protocol.status.stored import HISTORY_FILE
from atoll.protocol.status.updates import About, FailureRow, LossRow, MetricRow, Update
from atoll.protocol.watch import credits as credits_module
from atoll.protocol.watch.credits import CREDITS_FILE, Credits, Place, SavedCredits, Tally
from atoll.protocol.watch.lies import LieRow
from atoll.protocol.watch.links import LinkStatus
from atoll.protocol.watch.named_metrics import MAX_METRICS

from .runs import RUN, commit, peer, peer_id, steps

PEERS = [peer(0), peer(1)]


class RecordingBoard(Board):
    """A board whose clock the test sets, and which records what it logs."""

    def __init__(self, history):
        self.now, self.logged = 50.0, []
        super().__init__(RUN, history, lambda *entry: self.logged.append(entry), clock=lambda: self.now)


@pytest.fixture
def board():
    with contextlib.closing(History(None, RUN.run_id)) as history:
        yield RecordingBoard(history)


def test_throughput_and_finish_follow_from_recent_steps(board):
    board.apply(steps(1, 5, PEERS))
    view = board.view()
    assert (view["outer_step"], view["tokens"], view["tokens_per_second"]) == (5, 1000, 20)
    assert view["eta_seconds"] == 995 * 10
    board.now += 200
    board.apply(Update(PEERS))
    assert board.view()["tokens_per_second"] == 2
    board.apply(Update(PEERS[:1]))
    assert (board.view()["state"], board.view()["eta_seconds"]) == ("waiting", None)
    board.now += 3
    board.apply(Update(PEERS))
    assert board.view()["tokens_per_second"] == 20, "the outage is over, and the finish counts on this speed"


def test_a_node_that_leaves_a_training_run_is_news_for_an_hour(board):
    server = peer(9, name="archive", state="observing", is_observer=True)
    board.apply(steps(1, 5, [*PEERS, peer(2)]))
    board.now += 30
    board.apply(Update([*PEERS, server]))
    assert [(node["name"], node["share"]) for node in board.view()["just_left"]] == [("node-2", 0.333333)]
    assert board.view()["peers"][-1]["name"] == "server"
    board.now += 3601
    board.apply(Update(PEERS))
    assert board.view()["just_left"] == []


@pytest.mark.parametrize(
    ("peers", "words"),
    [
        ([peer(0), peer(1, state="joining"), peer(2, state="observing")], "1 is ready, 1 is starting"),
        ([peer(0), peer(1, state="averaging")], "1 of 2 nodes are averaging"),
        ([peer(n, reason="1 of 2 peers that a round needs are here") for n in (0, 1)], "unable to reach each other"),
        (PEERS, "has taken 7, and a round has 50"),
    ],
)  # fmt: skip
def test_the_view_says_what_the_next_round_waits_for(board, peers, words):
    board.apply(Update(peers))
    assert words in board.view()["next_round"]


def test_the_view_blames_changed_data_and_not_missing_nodes(board):
    board.apply(Update([], run=replace(RUN, has_changed_data=True)))
    assert "data files have changed" in board.view()["next_round"]


def test_a_heavier_fork_takes_back_credit_and_a_lighter_one_is_ignored(board):
    def credits():
        return {row["peer"]: row["tokens"] for row in board.view()["leaderboard"]}

    chain = [commit(1), commit(2), commit(3)]
    board.apply(Update(PEERS, [chain, chain]))
    board.apply(Update(PEERS, [[commit(2, (0, 2), fork="x", parent_fork="")]]))
    assert credits() == {peer_id(0): 300, peer_id(1): 300}
    board.apply(Update(PEERS, [[commit(3, (0, 2), fork="x", parent_fork=""), commit(4, (0, 2), fork="x")]]))
    assert credits() == {peer_id(0): 400, peer_id(1): 200, peer_id(2): 200}


def test_a_peer_is_shown_as_relayed_only_if_it_cannot_be_dialled(board):
    board.apply(Update([peer(0, reachable=False, is_relayed=True), peer(1, reachable=True, is_relayed=True)]))
    shown = {row["peer"]: row["connection"] for row in board.view()["peers"]}
    assert shown == {peer_id(0): "relayed", peer_id(1): "direct"}


def test_a_loss_is_the_median_of_the_reports_and_is_logged_once(board):
    board.apply(Update(PEERS, losses=[LossRow("a", 1, False, 2.0), LossRow("b", 1, False, 1e9)]))
    board.apply(Update(PEERS, losses=[LossRow("c", 1, False, 3.0)]))
    for _ in range(2):
        board.now += 10
        board.apply(Update(PEERS))
    assert (board.view()["train_loss"], board.logged) == (3.0, [(1, {"loss/train": 3.0})])


@pytest.mark.parametrize(
    ("losses", "is_finite", "expected"),
    [([5.5, 2.0, 2.4], True, False), ([0.2, 0.5], True, False), ([5.5, 60.0], True, True), ([5.5], False, True)],
)
def test_divergence(board, losses, is_finite, expected):
    rows = [LossRow("a", step, True, value) for step, value in enumerate(losses)]
    board.apply(Update([replace(row, is_finite=is_finite) for row in PEERS], losses=rows))
    assert board.view()["diverging"] is expected


def test_an_aborted_round_counts_once_and_appears_in_order(board):
    board.apply(Update(PEERS, [[commit(1), commit(2)]], failures=[FailureRow(7, 15.0, "late")] * 2))
    assert board.view()["aborted_rounds"] == 1
    assert [row["outcome"] for row in board.view()["rounds"]] == ["committed", "aborted", "committed"]


def test_the_history_survives_a_restart_and_curves_stay_small(tmp_path):
    with contextlib.closing(History.open(tmp_path, RUN.run_id, pytest.fail)) as history:
        board = Board(RUN, history)
        for first in range(1, 900, 75):
            board.apply(steps(first, first + 74, PEERS))
            before = board.curves(), board.view()["leaderboard"]
    assert CURVE_POINTS / 2 <= len(before[0]["train"]) <= CURVE_POINTS
    with contextlib.closing(History.open(tmp_path, RUN.run_id, pytest.fail)) as history:
        board = Board(RUN, history, lambda *entry: pytest.fail("logged again"))
        board.apply(steps(826, 900, PEERS))
        board.log_losses(0)
        assert (board.curves(), board.view()["leaderboard"]) == before
        assert board.view()["outer_step"] == 900


@pytest.mark.parametrize("fault", ["damaged", "another run", "a folder"])
def test_an_unusable_history_causes_only_a_warning(tmp_path, fault):
    path, warnings = tmp_path / HISTORY_FILE, []
    if fault == "another run":
        History(path, "other").close()
    elif fault == "damaged":
        path.write_bytes(b"junk" * 100)
    else:
        path.mkdir()
    with contextlib.closing(History.open(tmp_path, RUN.run_id, warnings.append)) as history:
        assert history.add_chain([commit(1)]) == [commit(1)]
    assert len(warnings) == 1
    assert (tmp_path / "history.old").exists() == (fault != "a folder")


def test_a_peer_that_is_clipped_repeatedly_is_shown_until_a_fork_replaces_the_commits(board):
    shares = {peer_id(0): 0.02, peer_id(1): 0.9}
    board.apply(Update(PEERS, [[replace(commit(height), clipped=shares) for height in (1, 2, 3)]]))
    view = board.view()
    assert view["offenders"] == [{"peer": peer_id(1), "name": "node-1", "rounds": 3, "heavy_rounds": 3, "clipped": 0.9}]
    assert [(row["clipped"], row["offender"]) for row in view["peers"]] == [(0.02, False), (0.9, True)]
    board.apply(Update(PEERS, [[commit(height, fork="f") for height in (1, 2, 3, 4)]]))
    assert (board.view()["offenders"], board.view()["peers"][1]["clipped"]) == ([], None)


def test_a_divergence_is_remembered_after_the_nodes_have_left(board):
    board.apply(Update([replace(row, divergence="the training loss is 60") for row in PEERS]))
    board.apply(Update([]))
    assert RecordingBoard(board.history).view()["diverging"]
    board.apply(Update([replace(row, divergence="") for row in PEERS]))
    assert not board.view()["diverging"]


def test_later_stages_are_credited_judged_and_kept_apart_across_a_restart(tmp_path):
    history = History(tmp_path / "history.sqlite", RUN.run_id)
    clipped = [replace(commit(n, (2, 3), fork="f"), clipped={peer_id(3): 0.9}) for n in (1, 2, 3)]
    Board(RUN, history).apply(Update(chains=[[commit(1)]], stages=[(1, clipped)]))
    history.close()
    board = Board(RUN, History(tmp_path / "history.sqlite", RUN.run_id))
    assert [row["peer"] for row in board.view()["offenders"]] == [peer_id(3)]
    board.apply(Update(stages=[(1, [commit(n, (2, 4, 5), fork="e") for n in (1, 2, 3)])]))  # A heavier fork.
    tokens = {row["peer"]: row["tokens"] for row in board.view()["leaderboard"]}
    assert tokens == {peer_id(n): count for n, count in {0: 100, 1: 100, 2: 300, 4: 300, 5: 300}.items()}
    assert (board.view()["outer_step"], board.view()["offenders"]) == (1, [])


def test_commits_of_unknown_age_do_not_distort_the_pace():
    board = Board(RUN, History(None, RUN.run_id))
    caught_up = [replace(commit(height), time=100.0) for height in range(1, 11)]
    board.apply(Update(chains=[caught_up, [commit(11)]]))
    assert board.view()["seconds_per_outer_step"] == 10


def test_a_metric_is_the_median_of_its_reports_and_survives_a_restart(tmp_path):
    rows = [MetricRow(who, 2, "1", value) for who, value in (("a", 9.0), ("a", 0.1), ("b", 0.2), ("c", 5.0))]
    with contextlib.closing(History.open(tmp_path, RUN.run_id, pytest.fail)) as history:
        board = RecordingBoard(history)
        board.apply(Update(metrics=rows))
        board.log_losses(0)
        assert board.logged == [(2, {"metrics/1": 0.2})]
    with contextlib.closing(History.open(tmp_path, RUN.run_id, pytest.fail)) as history:
        board = RecordingBoard(history)
        board.apply(Update(metrics=[MetricRow("a", 0, "other", 3.0)]))
        assert board.metric_curves() == {"1": [(2, 0.2)], "other": [(0, 3.0)]}
        assert board.curves() == {"train": [], "validation": []}


def test_the_loggers_get_a_metric_only_when_its_outer_step_is_over(board):
    for board.now, update in (
        (10, Update(chains=[[commit(1)]], metrics=[MetricRow("a", 1, "reward", 9.0)])),
        (20, Update(chains=[[commit(2)]])),
        (22, Update(metrics=[MetricRow("a", 1, "reward", 0.5)])),
        (26, Update()),
    ):
        board.apply(update)
    assert [entry for entry in board.logged if "metrics/reward" in entry[1]] == [(1, {"metrics/reward": 0.5})]


def test_a_backlog_of_metrics_is_logged_in_full_but_only_for_the_first_names(board):
    rows = [MetricRow("a", step, f"m{n}", 1.0) for step in range(20) for n in range(MAX_METRICS + 5)]
    board.apply(Update(metrics=rows))
    board.log_losses(0)
    assert (len(board.view()["metrics"]), len(board.logged)) == (MAX_METRICS, 20 * MAX_METRICS)


def test_the_leaderboard_shows_the_saved_credits_unless_they_are_stale_or_partial():
    def leaders(tally, stages=1):
        credits = Credits({0: tally}, {peer_id(7): "gone", peer_id(0): "renamed since"})
        with contextlib.closing(History(None, RUN.run_id)) as history:
            board = Board(replace(RUN, stages=stages), history, credits=lambda: credits)
            board.apply(steps(41, 50, [peer(0), peer(1, name="")]))
            view = board.view()
        return [(row["name"], row["tokens"]) for row in view["leaderboard"]], view["leaderboard_complete"]

    place = Place(bytes(32), 50, bytes(8))
    whole = Tally(place, 50, 10_000, {peer_id(7): (6000, 40), peer_id(0): (4000, 10)})
    assert leaders(whole) == ([("gone", 6000), ("node-0", 4000)], True)
    for rows, is_complete in (
        leaders(Tally(place, 2, 400, {peer_id(7): (400, 2)})),
        leaders(Tally(place, 50, 400, {peer_id(7): (400, 2)}), stages=2),
    ):
        assert (sorted(rows), is_complete) == ([("", 1000), ("node-0", 1000)], False)


def test_a_poll_reads_all_contributors_again_only_after_they_have_changed(tmp_path, monkeypatch):
    def save(counts):
        tally = Tally(Place(bytes(32), 2, bytes(8)), 2, 400, counts)
        (tmp_path / CREDITS_FILE).write_bytes(msgspec.json.encode({0: tally}))

    def poll(peers=PEERS):
        board.apply(Update(peers))
        return [(row["name"], row["tokens"]) for row in board.leaderboard(10)]

    save({peer_id(7): (400, 2)})
    NameBook(tmp_path).add({peer_id(7): "gone"})
    with contextlib.closing(History(None, RUN.run_id)) as history:
        reads = Mock()
        for owner, name in (
            (credits_module, "read_tallies"),
            (credits_module, "read_names"),
            (history, "contributors"),
        ):
            reads.attach_mock(Mock(wraps=getattr(owner, name)), name)
            monkeypatch.setattr(owner, name, getattr(reads, name))
        board = Board(RUN, history, credits=SavedCredits(tmp_path).read)
        board.apply(steps(1, 2, PEERS))
        assert poll() == poll() == [("gone", 400)]
        assert poll([peer(7, name="back")]) == [("back", 400)]
        assert len(reads.mock_calls) == 3
        NameBook(tmp_path).add({peer_id(7): "renamed"})
        assert poll() == [("renamed", 400)]
        save({peer_id(7): (100, 2), peer_id(0): (300, 2)})
        assert poll() == [("node-0", 300), ("renamed", 100)]


def test_a_peer_that_is_starting_again_keeps_its_name(board):
    board.apply(steps(1, 2, PEERS))
    board.apply(Update([peer(0, name="")]))
    assert {row["name"] for row in board.view()["leaderboard"]} == {"node-0", "node-1"}


def test_an_observer_that_has_finished_is_no_node(board):
    board.apply(Update([peer(0), replace(peer(1), state="finished", is_observer=True)]))
    assert [row["role"] for row in board.view()["peers"]] == ["node", "observer"]


def test_one_peer_cannot_blame_another_for_the_pace(board):
    def pace_setter(*named):
        board.apply(Update([peer(n, link=LinkStatus(pacer=one and peer_id(one))) for n, one in enumerate(named)]))
        return (board.view()["pace_setter"] or {}).get("name")

    assert (pace_setter(2, None, None), pace_setter(2, None, 2), pace_setter(9, 9)) == (None, "node-2", None)


def test_the_needs_of_a_node_come_from_the_organiser_or_else_from_the_nodes(board):
    link = LinkStatus(needed_upload=2.5e6, needed_download=5e6)
    peers = [peer(0, needs=(8e9, 4e9, 20e9), link=link), peer(1)]
    board.apply(Update(peers, run=replace(RUN, about=About(round_bytes=3_000_000))))
    about = board.view()["about"]
    assert "8.0 GB of GPU memory, 4.0 GB of RAM and 20.0 GB of disk" in about["hardware"]
    assert "20 Mbit/s up and 40 Mbit/s down suffice" in about["bandwidth"]
    assert "6.0 MB a round" in about["bandwidth"]
    board.apply(Update(peers, run=replace(RUN, about=About(hardware="any GPU"))))
    assert board.view()["about"]["hardware"] == "any GPU"


def test_the_page_states_a_volunteers_month_before_any_node_trains(board):
    about = About(round_bytes=3_000_000, planned_traffic="about 500 GB a month")
    board.apply(Update([], run=replace(RUN, about=about)))
    assert "was planned as about 500 GB a month; --max-traffic" in board.view()["about"]["bandwidth"]


def test_a_minority_cannot_use_up_the_names_of_metrics(board):
    nodes = [peer(number) for number in range(5)]

    def report(number, *names):
        board.apply(Update(nodes, metrics=[MetricRow(peer_id(number), 1, name, 1.0) for name in names]))
        return {row["name"] for row in board.view()["metrics"]}

    for number in (0, 1):
        assert len(report(number, *(f"junk {n}" for n in range(2 * MAX_METRICS)))) == MAX_METRICS
    assert "accuracy" not in report(2, "accuracy") | report(3, "accuracy")
    assert "accuracy" in report(4, "accuracy")


def test_liars_free_riders_and_banned_peers_are_marked(board):
    run = replace(RUN, banned=(peer_id(2),))
    commits = [replace(commit(height, (0, 1, 2, 3)), idle={peer_id(1): "zero"}) for height in range(1, 9)]
    lies = [LieRow(peer_id(number), "0" * 64, 0, 0, 4, 3) for number in (0, 2)]
    board.apply(Update(PEERS, [commits], run=run, lies=lies))
    view = board.view()
    marks = {row["peer"]: row["marks"] for row in view["leaderboard"]}
    assert [marks[peer_id(number)] for number in range(4)] == [["liar"], ["free rider"], ["liar", "banned"], []]
    assert [(row["name"], row["kind"], row["command"]) for row in view["suspects"]] == [
        ("node-0", "liar", f"atoll run ban ADDRESS --key owner.key {peer_id(0)}"),
        ("", "liar", None),
        ("node-1", "free rider", f"atoll run ban ADDRESS --key owner.key {peer_id(1)}"),
    ]
    board.apply(Update(PEERS, [[commit(height, (0, 1)) for height in range(9, 20)]]))
    assert board.view()["suspects"] == []


def test_an_older_history_of_stages_gains_the_table_of_free_riders(tmp_path):
    with contextlib.closing(History(tmp_path / HISTORY_FILE, RUN.run_id)) as history:
        history.add_chain([commit(1)], stage=1)
        history._db.executescript("DROP TABLE idling; DROP TABLE idling1")
    with contextlib.closing(History(tmp_path / HISTORY_FILE, RUN.run_id)) as history:
        history.add_chain([replace(commit(n), idle={peer_id(0): "copy"}) for n in range(2, 10)], stage=1)
        assert list(history.free_riders()) == [peer_id(0)]


def test_the_page_says_what_limits_a_node_and_when_too_few_train_to_protect_the_model(board):
    counted = {peer_id(0): (1.0, ""), peer_id(1): (0.2, "speed")}
    board.apply(Update(PEERS, [[replace(commit(1), counted=counted)]], run=replace(RUN, planned=8)))
    view = board.view()
    assert [(row["counted"], row["limit"]) for row in view["peers"]] == [
        (1.0, None),
        (0.2, "it is faster than the run allows"),
    ]
    assert view["protection"].startswith("With 2 nodes, the averaging trusts everybody.")
    board.apply(Update(PEERS, run=replace(RUN, planned=3)))
    assert board.view()["protection"] is None


@pytest.mark.parametrize(("counts_steps", "words"), [(True, "have taken their inner steps"), (False, "87 steps since")])
def test_the_view_never_waits_for_steps_that_have_been_taken(board, counts_steps, words):
    board.apply(Update([peer(0, steps=87), peer(1, steps=87)], run=replace(RUN, counts_steps=counts_steps)))
    assert words in board.view()["next_round"]


def test_an_observer_has_no_averaged_share_and_an_untested_peer_no_known_connection(board):
    board.apply(Update([peer(0, state="observing", link=LinkStatus(), reachable=None)]))
    (row,) = board.view()["peers"]
    assert (row["averaged_share"], row["connection"]) == (None, "unknown")


def test_the_view_tells_of_taken_seats_and_at_the_end_of_the_export(board):
    board.run = replace(RUN, seats=2, outer_steps=3, export="atoll export ADDRESS")
    for update, expected in (
        (Update(PEERS[:1]), (False, None)),
        (Update(PEERS), (True, None)),
        (steps(1, 3, PEERS), (False, "atoll export ADDRESS")),
    ):
        board.apply(update)
        assert (board.view()["seats_taken"], board.view()["export"]) == expected
