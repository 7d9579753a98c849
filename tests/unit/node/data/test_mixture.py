"""Weighted sources: their shares, their epochs, their downloads, and a change of the weights in a live run."""

import asyncio
import json
import random
import re
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from msgspec.structs import replace

from atoll.__main__ import run
from atoll.bootstrap.observer.observer import _loss_of
from atoll.node.data.index import Index, Shard
from atoll.node.data.loader import open_samples
from atoll.node.data.mixture import Mixture, Position, counts, positions_after
from atoll.node.data.pinned import read_pinned
from atoll.node.data.schedule import GROUP
from atoll.node.data.shards import schedule_of
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.inference.evaluate import Evaluator
from atoll.node.inference.questions import held_out_questions
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.organiser.steering.changes import Change, revise
from atoll.organiser.steering.proposal import Proposal
from atoll.protocol.base.errors import AtollError
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.allotments import allot
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.data_pieces import locate_pieces
from atoll.protocol.sync.locations import located, with_data_aliases
from atoll.protocol.wire.cursor import Allotment, Cursor
from atoll.protocol.wire.identity import load_identity
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transition import Base, sign_transition
from tests.support.mock_hub import COMMIT, NAME
from tests.support.tiny_models import write_tokenizer

from .data_hub import hub  # noqa: F401
from .inputs import jsonl, put


@pytest.fixture(autouse=True)
def sources(tmp_path, monkeypatch):
    """Three sources whose text is only the letter of their name, and one of instructions."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("atoll.node.data.index.SHARD_BYTES", 9000)
    for name, files in (("x", 40), ("y", 20), ("z", 30)):
        put(tmp_path / name, {f"{n}.jsonl": jsonl([{"text": name * (9000 + n)}]) for n in range(files)})
    put(tmp_path, {"chats.jsonl": jsonl([{"instruction": f"Q{n}", "output": "A"} for n in range(400)])})


HOLD_OUT = ("--set", "data.hold_out=true")
"""Without it, such small sources of plain text give no validation loss."""


def signed(*words):
    assert run(["manifest", "new", "--force", "-H", "2", "--batch", "2", *words]) == 0
    assert run(["manifest", "sign", "run.toml", "--key", "key"]) == 0
    return Manifest.load("run.toml")


def mixed(*sources):
    return [word for source in sources for word in ("--data", source)]


def tables(manifest):
    return DataConfig.from_table(manifest.data).located(), read_model_table(manifest.model)


def samples_of(manifest):
    data, model = tables(manifest)
    return open_samples(data, spec_of(model))


@pytest.mark.parametrize("seed", range(6))
def test_every_thousand_sequences_have_the_shares(seed):
    chance = random.Random(seed)
    weights = [chance.choice([0, 1, 1, chance.randrange(1000)]) for _ in range(chance.choice([4, 30, 63]))] + [55]
    for start in (chance.randrange(10**12) for _ in range(100)):
        found = np.subtract(counts(weights, start + 1000), counts(weights, start))
        assert np.abs(found - 1000 * np.array(weights) / sum(weights)).max() < 10
        assert sorted(np.subtract(counts(weights, start + 1), counts(weights, start))) == [0] * (len(weights) - 1) + [1]


def test_the_parts_that_are_prepared_are_those_that_are_read():
    shards = [Shard(1, 900 + 37 * n, source=n // 24) for n in range(72)]
    data = DataConfig(source="files", weights="7,0,2", positions=f"{'a' * 12}:90 5+9 40+3")
    mixture, start = Mixture(data, Index(1, [], shards, sources=list("abc")), 64, 1, 8), 3
    for count, parts in mixture.needs([(start, 900)]):
        assert count > 0
        assert len(parts) <= 2 * GROUP
        assert 1 not in {shards[part.shard].source for part in parts}
        for source, _, units in mixture.split(np.arange(start, start := start + count)):
            assert {source.part(position) for _, _, position, _ in source.locate(units)} <= set(parts)
    assert start == 903


@pytest.mark.parametrize(
    ("rank", "count", "spans"),
    [(0, 4, [(5, 4)]), (7, 4, [(12, 2), (40, 2)]), (11, 3, [(42, 1), (90, 2)]), (15, 2, [(93, 2)])],
)
def test_a_source_is_read_from_its_gaps_before_its_end(rank, count, spans):
    """The ranks 0 to 8 are the units 5 to 13, the ranks 9 to 11 are 40 to 42, and rank 12 is unit 90."""
    assert Position(end=90, gaps=((5, 9), (40, 3))).spans(rank, count) == spans


def test_a_change_records_the_units_that_were_not_leased_as_gaps():
    def after(positions, cursor):
        data = DataConfig(source="files", path="x", weights="1", positions=positions)
        return positions_after(data, cursor, {})

    # Of the first 100 units, 12 are allotted but not leased.
    positions = after(None, Cursor(88, (Allotment(b"abcd", 1, ((40, 3), (5, 9))),)))
    key = positions.partition(":")[0]
    assert positions == f"{key}:100 5+9 40+3"
    assert after(positions, 10) == f"{key}:100 41+2"  # The next phase uses up one gap, and one unit of the other.
    assert after(positions, 15) == f"{key}:103"


@pytest.mark.slow
def test_text_and_examples_are_mixed_by_their_weights(capsys):
    manifest = signed(*mixed("x:0.5", "y:0.3", "chats.jsonl:0.2"), "--epochs", "1", *HOLD_OUT)
    assert manifest.data["weights"] == "0.5,0.3,0.2"
    assert "chats.jsonl: 20.0%, 1" in capsys.readouterr().out
    samples = samples_of(manifest)
    batch = samples.batch(np.arange(100))
    assert Counter(chr(max(row[:2])) for row in batch.tokens) == {"x": 50, "y": 30, "Q": 20}
    is_text = batch.tokens[:, 0] != ord("Q")
    assert batch.mask[is_text][batch.targets[is_text] > 0].all()  # The end of a part may be padded.
    assert not batch.mask[~is_text, 0].any()
    held = {name: chr(batches[0].tokens[0, 0]) for name, batches in samples.validation_sets().items()}
    assert held == {"x": "x", "y": "y", "chats.jsonl": "Q"}


@pytest.mark.slow
def test_show_and_plan_state_shares_and_epochs(capsys):
    assert run(["data", "show", "x:1", "y:3", "--json"]) == 0
    x, y = json.loads(capsys.readouterr().out)["sources"]
    assert (x["name"], x["share"], y["share"]) == ("x", 0.25, 0.75)
    assert (x["epochs"], y["epochs"]) == pytest.approx((1 / 6, 1), rel=0.03)
    model = ["--preset", "150m", "--tokenizer", "bytes"]
    assert run(["plan", *model, "--up", "1Gbit", "--epochs", "2", *mixed("x:1", "y:3"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["sources"][1]["epochs"] == pytest.approx(2, rel=0.01)


def test_each_source_may_have_its_own_columns(tmp_path):
    put(tmp_path, {"odd.jsonl": jsonl([{"ask": f"Q{n}", "tell": "A"} for n in range(50)])})
    samples = samples_of(signed(*mixed("x:1", "odd.jsonl:1"), "--columns", "|prompt=ask,completion=tell"))
    assert sorted(chr(token) for token in samples.batch(np.arange(2)).tokens[:, 0]) == ["Q", "x"]


@pytest.mark.slow
def test_each_source_has_a_validation_loss():
    data, model = tables(signed(*mixed("x:1", "y:9"), *HOLD_OUT))
    evaluator = Evaluator(model, data)
    loss = evaluator.loss(np.random.default_rng(0).normal(0, 0.3, spec_of(model).parameters).astype(np.float32))
    assert list(evaluator.source_losses) == ["validation/x", "validation/y"]
    assert min(evaluator.source_losses.values()) < loss < max(evaluator.source_losses.values())


@pytest.mark.slow
@pytest.mark.parametrize("source", ["text", "files"])
def test_an_observer_takes_no_loss_on_trained_rows(tmp_path, source):
    put(tmp_path, {"notes.txt": " ".join(map(str, range(3000)))})
    data, model = tables(signed("--data", "notes.txt", "--set", f"data.source={source}"))
    evaluator = Evaluator(model, data, max_tokens=1000)
    assert asyncio.run(_loss_of(evaluator, spec_of(model).initial())) is None
    assert evaluator.ngrams() == {}
    assert held_out_questions(data, spec_of(model), ByteTokenizer(), 2)


@pytest.mark.slow
def test_a_path_that_exists_keeps_its_meaning(tmp_path):
    (tmp_path / "y").rename(tmp_path / "x:3")
    assert "weights" not in signed(*mixed("x:3")).data
    assert located(signed(*mixed("x:3:1", "x:2")).data)["path"] == f"{tmp_path}/x:3|{tmp_path}/x"


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (mixed("x:1", "y"), "y has no weight"),
        (mixed("x:1", "y:-1"), "weight of at least 0"),
        (mixed("x:1", "y:much"), "weight of at least 0"),
        (mixed("x:0,5", "y:0,5"), "weight of at least 0"),
        (mixed("x:0", "y:0"), "one is above 0"),
        (mixed("x:1", "x/3.jsonl:1"), "is in both"),
        (mixed("x:1", "stdlib:1"), "cannot be mixed"),
        ([*mixed("x", "y"), "--columns", "|text=text"], "error: data: expected ROLE=COLUMN"),
        ([*mixed("x:1", "y:1"), "--columns", "|||text=text"], "too many entries"),
        ([*mixed("x", "y"), "--set", "data.weights=1,2,3"], "3 weights for 2 sources"),
    ],
)
def test_wrong_weights_are_refused(capsys, words, cause):
    assert run(["manifest", "new", *words])
    assert cause in capsys.readouterr().err


def test_a_hub_run_cannot_name_a_path_on_a_node():
    with pytest.raises(AtollError, match="takes only hf://"):
        DataConfig.from_table({"source": "hub", "path": f"hf://{NAME}| x"})


@pytest.mark.slow
def test_hub_and_local_sources_have_their_own_pins(hub):  # noqa: F811
    manifest = signed(*mixed("x:1", f"hf://{NAME}/data:1"), "--val-data", "x/0.jsonl", *HOLD_OUT)
    listing = read_pinned(tables(manifest)[0])
    assert f"hf://{NAME}@{COMMIT}/data/train-0.parquet" in {file.origin for file in Index.decode(listing).files}
    assert len(locate_pieces(manifest.data, listing, [], pinned=Path("run.files"))) == 40
    assert not hub.downloads
    samples = samples_of(manifest)
    assert sum(b"xxx" in bytes(row.tolist()) for row in samples.batch(np.arange(20)).tokens) == 10
    assert list(samples.validation_sets()) == ["x", f"{NAME}/data", ""]
    assert sum(batch.tokens[:, 1:].size for batch in samples.validation()) == 9000


@pytest.mark.slow
def test_validation_data_may_come_from_another_place(hub):  # noqa: F811
    samples = samples_of(signed("--data", "x", "--val-data", f"hf://{NAME}/data/train-1.parquet"))
    assert bytes(samples.validation()[0].tokens[0].tolist()).startswith(b"1 The na")
    assert set(samples.batch(np.arange(200)).tokens.flat) <= {0, ord("x")}


def train(phase, cursor, rounds, used):
    """Lease to eight nodes of different speeds, count the samples in ``used``, and return the cursor."""
    data, model = tables(phase.manifest)
    schedule = schedule_of(data, Index.decode(read_pinned(data)), model)
    names = [path[-1] for path in data.path.split("|")]
    members = [SimpleNamespace(peer=f"node-{n}", want=3 + n) for n in range(8)]
    for _ in range(rounds):
        leases, cursors = allot(SimpleNamespace(members=members), cursor, phase.manifest)
        units = np.concatenate([np.arange(one.span.start, one.span.start + one.span.count) for one in leases])
        for source, _, own in schedule.split(units):
            name = names[schedule.sources.index(source)]
            used.update((name, position, slot) for _, _, position, slot in source.locate(own))
        cursor = cursors.after
    return cursor


def changed(log, cursor, *words, **flags):
    phase = log.newest
    values = Change.read(words, **flags).values(phase.manifest)
    step = phase.outer_step + 1
    base = Base(phase.chain_ids[0], Head(bytes([step]) * 32, step, step, step, step), b"d" * 32, step, 0)
    earlier = [one.manifest for one in phase.line]
    settings = with_data_aliases(revise(phase.manifest, values), load_identity("key"), earlier)
    proposal = Proposal(phase, "set", "running", [replace(base, cursor=cursor)], step, settings, values.keys())
    proposal.check(1.0)
    log.add(sign_transition(proposal.transition(float(step)), load_identity("key")))
    return log.newest.bases[0].cursor


@pytest.mark.slow
def test_every_source_continues_across_changes(tmp_path):
    log, used = PhaseLog(signed("--data", "x", "--rounds", "40"), load_identity("key")), Counter()
    cursor = train(log.newest, 0, 20, used)
    cursor = changed(log, cursor, data=["x:1", "y:1"])
    cursor = train(log.newest, cursor, 12, used)
    (tmp_path / "x").rename(tmp_path / "away")  # New weights need no data.
    before, cursor = Counter(name for name, _, _ in used), changed(log, cursor, "data.weights=1,3")
    cursor = train(log.newest, cursor, 10, used)
    added = Counter(name for name, _, _ in used) - before
    assert added["y"] / added.total() == pytest.approx(0.75, abs=0.02)
    (tmp_path / "away").rename(tmp_path / "x")
    cursor = changed(log, cursor, data=["z:1", "x:1"])
    cursor = train(log.newest, cursor, 10, used)
    cursor = changed(log, cursor, data=["y:1", "z:1"])
    data, model = tables(log.newest.manifest)
    units = schedule_of(data, Index.decode(read_pinned(data)), model).sources[0].units
    left = units - sum(name == "y" for name, _, _ in used)
    train(log.newest, cursor, int(0.98 * 2 * left / 52), used)
    assert set(used.values()) == {1}
    assert sum(name == "y" for name, _, _ in used) > 0.95 * units
    with pytest.raises(AtollError, match="2 sources"):
        changed(log, 0, "data.weights=1,2,3")


@pytest.mark.long
def test_every_command_states_the_trained_share_and_the_same_epoch(capsys):
    sources = ("chats.jsonl:70", "y:30")
    assert run(["manifest", "new", "-H", "2", *mixed(*sources)]) == 0
    assert run(["manifest", "sign", "run.toml", "--key", "key"]) == 0
    signing, manifest = "".join(capsys.readouterr()), Manifest.load("run.toml")
    batch = samples_of(manifest).batch(np.arange(100))
    is_chat = (batch.tokens == ord("Q")).any(axis=1)
    assert run(["plan", "--verbose", *mixed(*sources), "--preset", "demo", "--up", "1Gbit", "--json"]) == 0
    share = json.loads(capsys.readouterr().out)["sources"][0]["trained_share"]
    assert share == pytest.approx(batch.mask[is_chat].sum() / batch.mask.sum(), abs=0.01)
    assert f"{share:.1%} of the trained tokens" in signing

    words = ["--tokenizer", str(write_tokenizer(Path("tokenizer"))), "--context", "64"]
    words += ["--chat-template", "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}<|over|>{% endfor %}"]
    assert run(["data", "show", *sources, *words]) == 0
    shown = capsys.readouterr().out
    assert run(["plan", "--verbose", *mixed(*sources), "--preset", "demo", "--up", "1Gbit", *words]) == 0
    planned = capsys.readouterr().out
    assert re.search(r"one epoch: \D*([\d,]+)", shown)[1] == re.search(r"of ([\d,]+) tokens each", planned)[1]
    pattern = r"[\d.]+% of the trained tokens"
    assert re.findall(pattern, shown) == re.findall(pattern, planned) != []
