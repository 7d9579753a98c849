"""What a commit counts for each member, and which outer step follows from it. The cases can be checked by hand."""

import msgspec
import pytest

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.rules.attestation import Mark
from atoll.protocol.rules.commits import Position, bitmap, check_body, check_child, make_body
from atoll.protocol.rules.counting.budget import has_passed, stretch_of, tokens_left
from atoll.protocol.rules.counting.work import credited
from atoll.protocol.rules.deadline import deadline_seconds
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import ChunkEntry, Head, Member, Part, Seal, hash_of

EVERY, ROUNDS, CHUNKS = 400, 20, 4


def run_of(fragments=1, by="tokens", **tables):
    rules = {"nodes": 4, "by": "tokens", "every": EVERY, "grace": 0.0, "robust": True, "allowance": 1, "check": True}
    layers = {"layers": [[CHUNKS * 256]] * fragments} if fragments > 1 else {}
    return Manifest.make(
        "counting", parameters=fragments * CHUNKS * 256, theta0="0" * 64, inner={"batch": 1},
        round=rules | {"fragments": fragments}, budget={"rounds": ROUNDS, "by": by}, state={"chunk": 256, **layers},
        **tables,
    )  # fmt: skip


def commit(run, weights, *, step=0, tokens=0, clipped=(0, 0, 0, 0), idle=(), last_sends=CHUNKS):
    """Return a valid body of four members on a parent with this outer step and these tokens."""
    parent = Position(Head(bytes([1] * 32), 50, 0, 50, step), 0, tokens)
    members = [  # A planned round has 100 tokens for each member, in 50 steps.
        Member(str(number), bytes(16), weight, weight // 2, 0, 0.0, 0.0, True) for number, weight in enumerate(weights)
    ]
    fragment = run.layout.due(step)
    deadline = deadline_seconds(members, run.layout.wire(fragment), run.codec.format, run.round.silence, 1)
    seal = Seal(run.run_id, 51, fragment, parent.head, "0", bytes(16), members, [Part(0, 0, CHUNKS)], False, deadline)
    chunks = [ChunkEntry(bytes(32), bitmap(range(3 + (index < last_sends)), 4)) for index in range(CHUNKS)]
    body = make_body(seal, hash_of(seal), parent, bytes(32), chunks, run, run.layout, bytes([*clipped, *idle]))
    check_body(body, run, run.layout)
    check_child(body, parent, run, run.layout)
    return body


@pytest.mark.parametrize(
    ("claimed", "record", "counted"),
    [
        (300, {}, 300),
        (5000, {}, 800),  # Eight times the median.
        (300, {"last_sends": 1}, 75),
        (300, {"clipped": (0, 0, 0, 127)}, 300),
        (300, {"clipped": (0, 0, 0, 128)}, 100),
        (50, {"clipped": (0, 0, 0, 128)}, 50),
        (300, {"clipped": (0, 0, 0, 230)}, 0),
        (300, {"clipped": (0, 0, 0, 255), "last_sends": 1}, 75),
        (800, {"clipped": (0, 0, 0, 255), "last_sends": 1}, 100),
        (300, {"idle": (0, 0, 0, Mark.COPY)}, 0),
    ],
)
def test_the_tokens_that_count(claimed, record, counted):
    run = run_of()
    body = commit(run, [100, 100, 100, claimed], tokens=7, **record)
    assert credited(body, run) == [100, 100, 100, counted]
    assert body.tokens == 7 + 300 + counted


def test_a_budget_of_steps_counts_all_that_was_averaged_and_skips_nothing():
    body = commit(run_of(by="steps"), [100, 100, 100, 5000], clipped=(0, 0, 0, 255))
    assert (body.tokens, body.outer_step) == (5300, 1)


@pytest.mark.parametrize(
    ("fragments", "step", "tokens", "each", "after"),
    [
        (1, 5, 2000, 100, 6),
        (1, 5, 2000, 10, 6),  # A short round still takes its step.
        (1, 5, 2000, 149, 6),
        (1, 5, 2000, 150, 7),
        (1, 5, 2000, 300, 8),
        (1, 17, 6800, 900, 20),  # Never beyond the end.
        (1, 17, 6800, 260, 20),  # 2 % of the budget is left.
        (1, 17, 6800, 255, 19),  # More is left, and gets another round.
        (1, 19, 7600, 900, 20),
        (2, 10, 1900, 100, 11),
        (2, 10, 1900, 200, 13),  # 2,300 are counted and 200 wait for the other fragment, which makes step 12.5.
        (2, 38, 9000, 200, 39),  # A whole round no longer fits.
        (2, 40, 9000, 200, 41),
    ],
)
def test_the_outer_step_follows_the_tokens(fragments, step, tokens, each, after):
    assert commit(run_of(fragments), [each] * 4, step=step, tokens=tokens).outer_step == after


def test_one_member_cannot_make_a_usual_round_skip_steps():
    assert commit(run_of(), [100, 100, 100, 5000], step=5, tokens=2000).outer_step == 6


def test_an_entry_that_sent_nothing_does_not_set_the_median():
    run = run_of()
    assert credited(commit(run, [100, 100, 5000, 5000], last_sends=0), run) == [100, 100, 800, 0]


def test_delayed_momentum_keeps_every_outer_step():
    run = run_of(outer={"optimizer": "delayed-nesterov", "period": 2})
    assert commit(run, [300] * 4, step=5, tokens=2000).outer_step == 6


@pytest.mark.parametrize("step", [6, 7, 9])
def test_a_body_with_another_outer_step_is_unsound(step):
    run = run_of()
    body = msgspec.structs.replace(commit(run, [300] * 4, step=5, tokens=2000), outer_step=step)
    with pytest.raises(PeerMisbehaved, match="outer step"):
        check_body(body, run, run.layout)


def test_a_skipped_multiple_is_passed():
    run = run_of()
    body = commit(run, [300] * 4, step=5, tokens=2000)
    assert [every for every in range(2, 10) if has_passed(body, every, run)] == [2, 3, 4, 6, 7, 8]


@pytest.mark.parametrize(
    ("step", "tokens", "stretch"),
    [(0, 0, 1), (5, 2000, 1), (5, 1900, 1.25), (5, 2100, 0.75), (5, 0, 1.5), (5, 4000, 0.6), (19, 7920, 0.2)],
)
def test_the_next_round_makes_up_for_the_last_ones(step, tokens, stretch):
    assert stretch_of(step, tokens, run_of()) == pytest.approx(stretch)


@pytest.mark.parametrize("fragments", [1, 2])
def test_the_tokens_that_are_left(fragments):
    assert tokens_left(7 * fragments, 3000, run_of(fragments)) == EVERY * ROUNDS - 3000
    assert tokens_left(8 * fragments, 9000, run_of(fragments)) == 0.6 * 10 * EVERY
