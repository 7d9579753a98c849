"""New data of a live run gives no validation loss on what the run has trained."""

import asyncio
import re
import shutil
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from atoll.node.data import index as index_module
from atoll.node.data.cache import ShardCache
from atoll.node.data.corpus import load
from atoll.node.data.indexing import open_index
from atoll.node.data.pinned import recipe_of
from atoll.node.data.shards import ShardSamples, ShardTokenizer, schedule_for
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.earlier_data import EarlierData
from atoll.organiser.data.pinning import collecting, publish
from atoll.organiser.data.row_cache import remembering
from atoll.organiser.data.trained_rows import ALL_WERE_TRAINED
from atoll.organiser.drafts.manifest_defaults import complete
from atoll.organiser.steering.changes import Change
from atoll.organiser.steering.live_run import Steering
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transition import Base, sign_transition
from tests.support.mock_hub import NAME

from ...node.data.data_hub import hub  # noqa: F401
from ...node.data.inputs import jsonl

OWNER = Ed25519Signer.from_seed(bytes(32))
CONTEXT = 64
WORD = re.compile(r"w(\d{6})")


@pytest.fixture(autouse=True)
def in_a_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("atoll.organiser.steering.proposer.check_sharing", AsyncMock(return_value=[]))
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def write_rows(numbers, name="data/rows.jsonl"):
    Path(name).write_bytes(jsonl({"text": f"a row on w{number:06d}"} for number in numbers))


def write_questions(numbers):
    rows = ({"prompt": f"w{number:06d}?", "completion": f"It is {number}."} for number in numbers)
    Path("data/rows.jsonl").write_bytes(jsonl(rows))


def write_chapter(number, heading=""):
    lines = (f"A line on w{line:06d}.\n" for line in range(400 * number, 400 * (number + 1)))
    Path(f"data/{number:03d}.txt").write_text(heading + "".join(lines))


class Run:
    """A live run that trains for 10 outer steps between its changes."""

    def __init__(self, step=10, **data):
        data = {"source": "files", "path": str(Path("data").absolute())} | data
        tables = {"name": "reef", "model": {"context": CONTEXT}, "data": data, "budget": {"rounds": 1000}}
        first = Manifest.from_dict(complete(tables, digest=False))
        publish(DataConfig.from_table(first.data), Path("run.files"))
        self.log = PhaseLog(first.sign(OWNER), OWNER)
        self.step = step
        self.warnings = []

    def _ask(self, question):
        client = Mock(transport=Mock(wall=lambda: 0.0))
        steering = Steering(client, Mock(peer_ids=[]), OWNER, self.log, Path("scratch"), 1.0, [Path("run.files")])
        base = Base(self.log.newest.manifest.run_id, Head(bytes([self.step]) * 32, *[self.step] * 4), b"d" * 32, 0, 0)
        steering.look = AsyncMock(return_value=self.log.newest)
        steering.bases = AsyncMock(return_value=([base], self.step))
        with remembering(), collecting() as surveys:
            answer = asyncio.run(question(steering))
        self.warnings = [warning for survey in surveys[-1:] for warning in survey.warnings]
        return answer

    def set(self, *words, data=("data",)):
        proposal = self._ask(lambda steering: steering.set(Change.read(words, data=data)))
        self.warnings += proposal.warnings
        self.log.add(sign_transition(proposal.transition(0.0), OWNER))
        self.step += 10

    def keeps_its_pin(self, data=("data",)):
        revised = self._ask(lambda steering: steering.proposer.revised(Change.read(data=data)))
        return revised.data["files"] == self.log.newest.manifest.data["files"]

    def sides(self):
        """Return the numbers that an epoch of the newest phase trains, and those that it scores."""
        config = DataConfig.from_table(self.log.newest.manifest.data).located()
        if config.source == "text":
            corpus = load(config, CONTEXT)
            return numbers_in([corpus.train]), numbers_in([corpus.validation])
        index, paths = open_index(config, ByteTokenizer(), context=CONTEXT)
        cache = ShardCache(Path(f"state{self.step}"))
        cache.set_index(index.encode(), recipe_of(config, None, CONTEXT))
        prepare = ShardTokenizer(config, index, paths, cache, ByteTokenizer(), CONTEXT).prepare
        samples = ShardSamples(schedule_for(config, index, CONTEXT, is_bytes=True), cache, prepare)
        scored = [row for batches in samples.validation_sets().values() for batch in batches for row in batch.tokens]
        return numbers_in(samples.batch(np.arange(samples.schedule.units)).tokens), numbers_in(scored)


def numbers_in(rows):
    return set(map(int, WORD.findall("|".join(row.astype(np.uint8).tobytes().decode("latin-1") for row in rows))))


ROWS = range(1500)
TABLES = {"grown": range(2500), "shrunk": range(400, 1500), "edited": [*range(700), *range(5000, 5800)]}


@pytest.mark.slow
@pytest.mark.parametrize("write", [write_rows, pytest.param(write_questions, marks=pytest.mark.slow)])
@pytest.mark.parametrize("change", ["grown", "edited"])
def test_a_changed_table_scores_only_rows_that_were_not_trained(write, change):
    write(ROWS)
    run = Run(val_tokens=1000)
    trained, _ = run.sides()
    write(TABLES[change])
    run.set("data.val_tokens=2000")
    _, scored = run.sides()
    assert scored & set(ROWS)
    assert scored - set(ROWS)
    assert not scored & trained
    assert run.keeps_its_pin()


def test_a_shrunk_table_scores_what_is_left_of_its_held_out_rows():
    write_rows(ROWS)
    run = Run(val_tokens=600)
    trained, _ = run.sides()
    write_rows(TABLES["shrunk"])
    run.set()
    _, scored = run.sides()
    assert scored
    assert not scored & trained


@pytest.mark.slow
def test_every_earlier_phase_counts():
    write_rows(ROWS)
    run = Run(val_tokens=600)
    trained, _ = run.sides()
    write_rows(range(5000, 6500))
    run.set()
    trained |= run.sides()[0]
    write_rows(range(400, 1500))
    run.set()
    _, scored = run.sides()
    assert scored
    assert not scored & trained


def test_a_small_table_that_grows_spares_a_twentieth_of_its_new_rows():
    write_rows(range(900))
    run = Run()
    write_rows(range(1200))
    run.set()
    _, scored = run.sides()
    assert 10 <= len(scored) <= 15
    assert min(scored) >= 900


@pytest.mark.slow
def test_another_system_prompt_makes_no_row_new():
    def write_chats(system):
        turns = ({"system": system, "user": f"w{number:06d}", "assistant": str(number)} for number in range(200))
        rows = ({"messages": [{"role": role, "content": text} for role, text in chat.items()]} for chat in turns)
        Path("data/rows.jsonl").write_bytes(jsonl(rows))

    write_chats("A")
    run = Run(hold_out=True)
    write_chats("B")
    run.set()
    assert not run.sides()[1]


@pytest.mark.slow
@pytest.mark.parametrize("source", ["files", "text"])
def test_a_grown_folder_of_text_scores_only_excerpts_that_were_not_trained(source):
    Path("data/999.txt").write_text("".join(f"The same goes for {number}.\n" for number in range(42_000)))
    for number in range(4):
        write_chapter(number)
    run = Run(source=source)
    trained, _ = run.sides()
    for number in range(4, 12):
        write_chapter(number)
    run.set()
    _, scored = run.sides()
    assert scored
    assert not scored & trained
    assert run.keeps_its_pin()


def test_an_edit_does_not_make_a_text_new():
    for number in range(6):
        write_chapter(number)
    run = Run(hold_out=True)
    trained, _ = run.sides()
    for number in range(3):
        write_chapter(number, heading="A heading that moves every line. " * 20)
    run.set()
    _, scored = run.sides()
    assert scored
    assert not scored & trained


@pytest.mark.slow
def test_a_large_corpus_that_grows_a_little_finds_its_held_out_rows(monkeypatch):
    monkeypatch.setattr(index_module, "SHARD_BYTES", 400)
    for number in range(100):
        write_rows(range(20 * number, 20 * number + 20), f"data/{number:03d}.jsonl")
    run = Run()
    trained, before = run.sides()
    write_rows(range(5000, 5020), "data/050a.jsonl")
    run.set()
    _, scored = run.sides()
    assert len(scored & before) >= 0.7 * len(before)
    assert not scored & trained
    assert run.keeps_its_pin()


def test_without_the_earlier_data_nothing_is_held_out():
    write_rows(ROWS)
    run = Run()
    shutil.rmtree("cache")
    shutil.rmtree("run.files")
    assert run.keeps_its_pin()
    shutil.rmtree("cache")
    write_rows(TABLES["grown"])
    run.set()
    assert not run.sides()[1]
    assert [warning for warning in run.warnings if "validation" in warning] == [ALL_WERE_TRAINED]


def test_a_run_that_has_not_trained_chooses_freely():
    write_rows(range(900))
    run = Run(step=0)
    write_rows(ROWS)
    run.set()
    assert min(run.sides()[1]) < 900


def test_the_same_data_keeps_its_rows_and_is_not_searched(monkeypatch):
    write_rows(ROWS, "a.jsonl")
    write_rows(range(5000, 5100), "small.jsonl")
    run = Run(path="|".join(str(Path(name).absolute()) for name in ("a.jsonl", "small.jsonl")), weights="1,1")
    _, scored = run.sides()
    monkeypatch.setattr(EarlierData, "local_pieces", Mock(side_effect=AssertionError))
    run.set("data.weights=3,1", data=None)
    assert run.keeps_its_pin(["a.jsonl", "small.jsonl"])
    assert run.sides()[1] == scored


@pytest.mark.parametrize("is_grown", [False, True])
def test_a_hub_data_set_that_is_not_read_holds_out_no_more_than_before(hub, monkeypatch, is_grown):  # noqa: F811
    monkeypatch.setattr("atoll.organiser.data.counting.COUNTED_HUB_BYTES", 0)
    hub.files.clear()
    hub.files["train-0.jsonl"] = jsonl({"text": f"a row on w{number:06d}"} for number in ROWS)
    run = Run(source="hub", path=f"hf://{NAME}", val_tokens=300)
    _, before = run.sides()
    if is_grown:
        hub.files["train-1.jsonl"] = jsonl({"text": f"a row on w{number:06d}"} for number in range(5000, 5500))
    run.set("data.val_tokens=1000", data=[f"hf://{NAME}"])
    _, scored = run.sides()
    assert (ALL_WERE_TRAINED in run.warnings) == is_grown
    assert bool(scored) != is_grown
    assert not scored & run.sides()[0]
    assert len(scored) <= 1.5 * len(before)
