"""What a node's terminal and ``atoll status`` say about downloads, slow links, credit and being offline."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from msgspec.structs import asdict
from msgspec.structs import replace as change
from rich.cells import cell_len

from atoll.cli.commands import export
from atoll.cli.output.status import _local_lines
from atoll.node.reporting.event_lines import describe_progress
from atoll.node.reporting.offline import LASTS, OfflineDetector
from atoll.node.reporting.transfers import LINK_EVERY
from atoll.protocol.watch.links import LinkStatus
from atoll.protocol.wire.peer_records import HelperRecord

from .snapshots import MISSING, OTHER, PEER, lines, report, snapshot, told

SLOW = {"share": 0.4, "slow": True, "upload": 16e3, "needed_upload": 40e3, "download": 1e6, "needed_download": 40e3}
CIRCUIT = [f"/ip4/127.0.0.1/tcp/9/p2p/{OTHER}/p2p-circuit"]


def test_a_resumed_download_shows_its_total_and_remaining_time_now_and_then():
    event = {"event": "download", "file": "model", "total": 1000e6}
    shown = lines((second, event | {"done": 400e6 + 10e6 * second}) for second in range(61))
    assert shown[:2] == [
        "downloading model: 400.0 MB of 1.0 GB",
        "downloading model: 450.0 MB of 1.0 GB, 10.0 MB/s, about 55 s left",
    ]
    assert (len(shown), shown[-1]) == (13, "downloading model: 1.0 GB of 1.0 GB")
    assert len(lines((second, event | {"done": second, "background": True}) for second in range(100))) == 2


@pytest.mark.parametrize(("times", "count"), [([0, 6, 7, 13], 1), ([0, 6, 7, 40], 2)])
def test_an_export_repeats_its_line_about_the_state_only_in_a_long_wait(monkeypatch, capsys, times, count):
    monkeypatch.setattr(export, "time", SimpleNamespace(monotonic=iter(times).__next__))
    progress = export._Progress()
    for done in (1e6, 8e6, 1e6, 8e6):
        progress.show({"event": "transfer", "done": done, "total": 8e6})
    assert capsys.readouterr().err.count("downloading the run's state") == count


def test_a_slow_link_is_told_with_the_sufficient_rate_and_not_every_round():
    slow, fine = {"event": "link", "peer": PEER} | SLOW, {"event": "link", "peer": PEER, "share": 0.5}
    shown = lines([(0, fine), (1, slow), (2, fine), (100, slow), (LINK_EVERY + 1, slow), (2000, fine), (9000, fine)])
    advice = "only 40 % of its work is averaged; 320 kbit/s up (it has 128 kbit/s) would suffice"
    assert [line.endswith(advice) for line in shown] == [True, True, False]
    assert "cannot download the averages" in lines([(0, fine | {"behind": True})])[0]
    assert "sets the pace" in lines([(0, fine | {"pacer": PEER})])[0]
    assert lines([(0, fine | {"pacer": OTHER})]) == []


def test_a_share_that_was_told_before_it_settled_is_corrected():
    slow = {"event": "link", "peer": PEER} | SLOW
    first, second = lines((at, slow | {"share": share}) for at, share in [(0, 0.75), (5, 0.5), (40, 0.004), (80, 0.02)])
    assert "only 75 %" in first
    assert "less than 1 % of its work" in second


@pytest.mark.parametrize("trains_through", [False, True])
def test_status_counts_a_node_that_trains_through_its_round(trains_through):
    shown = snapshot()
    records = [change(record, state="averaging") if record.peer == PEER else record for record in shown.records]
    text, _ = told(replace(shown, records=tuple(records), trains_through=trains_through))
    assert f"1 node, {trains_through:d} of them training" in text


def test_status_shows_the_rates_and_who_sets_the_pace():
    text, found = told(
        replace(snapshot(), reports={PEER: report(link=LinkStatus(**SLOW, pacer=PEER))}, unit="samples"),
        is_verbose=True,
    )
    for words in ("reef has a slow link", "the link of reef sets the pace", "128 kbit/s  8 Mbit/s", "9,000 samples"):
        assert words in text
    assert (found["pace_setter"], found["peers"][0]["upload"], found["peers"][1]["upload"]) == (PEER, 16000, None)


@pytest.mark.parametrize("over", [False, True])
def test_status_shows_a_server_as_helping_only_until_the_end(over):
    node, server = snapshot().records
    shown = replace(snapshot(), records=(node, HelperRecord(**asdict(server))), over=over)
    assert ("helping" in told(shown)[0]) != over


def test_the_progress_line_has_the_own_tokens_and_the_end():
    text = describe_progress({"credited": 1_200_000, "share": 0.25, "eta": 9000})
    assert text.endswith("; contributed 1.2M tokens (25 % of all so far); the run ends in about 2.5 h")


@pytest.mark.parametrize(
    ("seeds", "circuits", "company", "words"),
    [
        ({OTHER: "no route"}, [], 0, "nobody in the run answers (no route)"),
        ({OTHER: "refused", PEER: "reached"}, CIRCUIT, 1, "its relay does not answer"),
        ({OTHER: "reached", PEER: "refused"}, CIRCUIT, 0, None),
        ({OTHER: "refused"}, [], 1, None),
        ({}, [], 0, None),
    ],
)
def test_a_node_is_offline_if_nobody_answers_or_its_relay_is_dead(seeds, circuits, company, words):
    reasons = []
    detector = OfflineDetector(lambda event, reason: reasons.append(reason))
    for now, announced in ((0, circuits), (LASTS, circuits), (90, [])):
        detector.note(now, seeds, announced, company=company, lacks_quorum=True)
    detector.note(91, dict.fromkeys(seeds, "reached"), circuits, company=company, lacks_quorum=True)
    assert (words in reasons[0] and reasons[1:] == [""]) if words else not reasons


def test_an_offline_node_does_not_claim_that_nothing_is_committed():
    offline, progress = {"event": "offline", "reason": "no route"}, {"event": "progress"}
    shown = lines(enumerate([offline, MISSING, progress]))
    shown += _local_lines({"state": MISSING, "offline": offline}, 0.0)
    assert sum("this node is offline" in line for line in shown) == 4
    assert not any("a round needs" in line for line in shown)
    assert "a round needs" in lines(enumerate([offline, MISSING, offline | {"reason": ""}, progress]))[-1]


def test_a_terminal_gets_whole_words_and_a_pipe_whole_lines():
    message = f"{'珊瑚礁 ' * 9}the disk is slow at {'/long' * 12} again"
    event = [(0, {"event": "warning", "message": message})]
    shown = lines(event, width=40, force_terminal=True, color_system=None)
    assert " ".join(shown).split() == ["warning:", *message.split()]
    assert [line for line in shown if cell_len(line) > 40] == ["/long" * 12]
    assert len(lines(event, width=40)) == 1
