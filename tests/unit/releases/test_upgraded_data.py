"""An upgrade pins exactly the stored files again, and says whether their samples stay the same."""

import contextlib
import dataclasses
import hashlib
import shutil
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from atoll.node.data import index as indexes
from atoll.node.data.cache import ShardCache
from atoll.node.data.formats.examples import Example
from atoll.node.data.index import Index, IndexedFile
from atoll.node.data.indexing import open_index
from atoll.node.data.pinned import read_pinned
from atoll.node.data.schedule import Part
from atoll.node.data.shards import ShardSamples, ShardTokenizer
from atoll.node.data.tokens import plain_template
from atoll.node.data.tokens.packing import NO_LOSS, Encoder
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.pinning import pin_survey
from atoll.organiser.data.survey import select_local, survey_pinned
from atoll.organiser.data.upgrade import upgraded_data
from atoll.organiser.drafts.manifest_defaults import complete
from atoll.organiser.exports.state_folders import read_phases
from atoll.organiser.steering.upgrade import has_same_index, upgrade_for_new_data
from atoll.protocol.base.errors import DataError
from atoll.protocol.rules import history
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.file_list import FilePiece, hash_range

from ...releases.driver import write_rows
from ...support.mock_hub import COMMIT, NAME
from ..node.data.data_hub import hub  # noqa: F401

FIXTURES = Path(__file__).parents[2] / "fixtures"
MODEL = {"width": 8, "heads": 1, "kv_heads": 1, "ffn": 8, "layers": 1, "context": 128}
FOURTH_READER = {"examples": True, "reader": 4, "sampling": 3}


@pytest.fixture(autouse=True)
def _work_with_an_empty_cache(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


def write_sums(file, first=0, answer=str):
    Path(file).parent.mkdir(exist_ok=True)
    write_rows(file, ({"prompt": f"{n}+{n}=", "completion": answer(2 * n)} for n in range(first, first + 200)))


def outdated(data, retired=FOURTH_READER):
    """Return a manifest of protocol 10 whose data today's reader has pinned."""
    tables = complete({"name": "old", "model": MODEL, "data": data | {"hold_out": True}}, digest=False)
    del tables["data"]["hold_out"]  # The releases held out rows of small data by default.
    return Manifest.from_dict(tables | {"protocol": 10, "data": tables["data"] | retired})


@pytest.fixture
def whole_files(monkeypatch):
    """Pin the user's files as they are, as the releases did."""

    def survey_local(config, tokenizer, on_progress):
        selection = select_local(config)
        files = [
            IndexedFile(file.name, [FilePiece(file.size, hash_range(file.path, hashlib.sha256()))], file.column)
            for file in selection.files
        ]
        return survey_pinned(selection, files, config, tokenizer, on_progress)

    monkeypatch.setattr("atoll.organiser.data.pinning.survey_local", survey_local)


def index_of(table, *folders):
    return Index.decode(read_pinned(DataConfig.from_table(table), *(Path(each, table["files"]) for each in folders)))


def uses(index):
    """Return each piece of a file with its source, and whether it is for validation."""
    pairs = zip(index.shards, index.members(), strict=True)
    return [(each.file.name, each.piece, shard.source, shard.is_validation) for shard, own in pairs for each in own]


@pytest.mark.parametrize(
    ("data", "model", "is_same"),
    [
        ({"source": "stdlib"}, {}, True),
        ({"source": "stdlib", "examples": True}, {"source": "hf"}, False),
        ({"source": "stdlib", "examples": True, "sampling": 2}, {"tokenizer_hash": "0"}, True),
        ({"source": "text", "sampling": 2}, {}, False),
        ({"source": "text", "sampling": 3}, {}, True),
        ({"source": "text", "sampling": 3}, {"tokenizer": "a/b"}, False),
        ({"source": "files"} | FOURTH_READER, {}, False),
        ({"source": "hub"} | FOURTH_READER | {"reader": 5}, {"source": "hf"}, True),
        ({"source": "files", "examples": True, "reader": 5, "sampling": 2}, {}, False),
        ({"source": "private"}, {"source": "module"}, True),
    ],
)
def test_the_table_alone_says_whether_the_samples_are_certain_to_stay(data, model, is_same):
    manifest = Manifest.load(FIXTURES / "v1/run.toml").model_copy(update={"data": data, "model": model})
    assert history.has_todays_samples(manifest) == is_same


@pytest.mark.parametrize(("version", "is_same"), [("v1", False), ("v12", True)])
def test_pins_that_stay_need_no_file(version, is_same):
    manifest = Manifest.load(next((FIXTURES / version).rglob("manifest.toml")))
    upgraded = upgraded_data(manifest)
    assert upgraded.table == history.upgraded(manifest.model_dump())["data"]
    assert upgraded.has_same_samples == is_same


@pytest.mark.slow
@pytest.mark.parametrize("version", ["v4", "v5", "v6", "v7", "v8", "v9"])
def test_an_earlier_index_keeps_its_files_and_sources_and_gains_no_others(version):
    shutil.copytree(FIXTURES / version, "copy")
    for folder in (Path("copy"), *Path("copy").glob("*/")):
        Path(folder, "diary.txt").write_text("Written after signing. " * 100)
    manifest = read_phases([Path("copy/host")], Manifest.load("copy/host/run.toml"))[0].newest.manifest
    upgraded = upgraded_data(manifest, copy=[Path("copy")], folders=[Path("copy/host/run.files")])
    before, after = index_of(manifest.data, "copy/host/run.files"), index_of(upgraded.table)
    assert (uses(after), after.sources) == (uses(before), before.sources)
    assert after.held_out or after.excerpts
    assert not upgraded.has_same_samples
    assert "positions" not in upgraded.table
    for key in ("path", "weights", "mix_mb"):
        assert upgraded.table.get(key) == manifest.data.get(key)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "data",
    [
        {"path": "a", "val_path": "c"},
        {"path": "a|b", "weights": "3,1"},
        {"path": "a|b", "weights": "3,1", "val_path": "c"},
        {"path": f"a|hf://{NAME}", "weights": "1,1"},
        {"path": f"a|hf://{NAME}/data", "val_path": "c"},
        {"path": f"hf://{NAME}", "source": "hub"},
    ],
    ids=lambda data: " ".join(data.values()),
)
def test_the_fourth_reader_keeps_its_samples_if_no_answer_is_blank(data, hub):  # noqa: F811
    for number, folder in enumerate("abc"):
        write_sums(f"{folder}/sums.jsonl", 200 * number)
    manifest = outdated({"source": "files"} | data)
    write_sums("a/later.jsonl", 1000)
    hub.files["data/train-later.parquet"] = hub.files["data/train-0.parquet"]
    upgraded = upgraded_data(manifest)
    assert upgraded.has_same_samples
    assert upgraded.table == history.upgraded(manifest.model_dump())["data"]


def test_a_hub_data_set_keeps_its_commit_when_its_samples_begin_again(hub):  # noqa: F811
    manifest = outdated({"source": "hub", "path": f"hf://{NAME}"}, {"examples": True, "reader": 4, "sampling": 2})
    upgraded = upgraded_data(manifest)
    assert (upgraded.has_same_samples, upgraded.table["revision"]) == (False, COMMIT)


def test_blank_answers_give_other_samples(whole_files, monkeypatch):
    write_sums("a/sums.jsonl", answer=lambda total: str(total) if total % 10 else " ")
    with monkeypatch.context() as fourth_reader:
        fourth_reader.setattr(Example, "has_blank_answer", False)
        manifest = outdated({"source": "files", "path": "a", "fill": 1.0})
    upgraded = upgraded_data(manifest)
    assert not upgraded.has_same_samples
    assert upgraded.table["files"] != manifest.data["files"]
    assert upgraded.table["fill"] != manifest.data["fill"]


@pytest.mark.slow
def test_a_manifest_does_not_begin_to_quote_its_data():
    turns = ((("system", "a secret"), ("user", str(n)), ("assistant", "yes")) for n in range(200))
    write_rows("chats.jsonl", ({"messages": [{"role": role, "content": text} for role, text in t]} for t in turns))
    manifest = outdated({"source": "files", "path": "chats.jsonl"}, {"examples": True})
    tables = manifest.model_dump()
    assert tables["data"].pop("system_prompt") == "a secret"
    manifest = Manifest.from_dict(tables)
    assert "system_prompt" not in upgraded_data(manifest).table


@pytest.mark.parametrize("fault", ["moved", "edited"])
def test_a_missing_file_is_named_with_the_fix(whole_files, fault):
    write_sums("a/sums.jsonl")
    manifest = outdated({"source": "files", "path": "a"})
    Path("a").rename("moved")
    if fault == "edited":
        write_sums("a/sums.jsonl", 1)
    with pytest.raises(
        DataError, match=r"sums\.jsonl is missing or differs .* `atoll run upgrade ADDRESS --data COPY`"
    ):
        upgraded_data(manifest)
    assert upgraded_data(manifest, copy=[Path("moved")]).has_same_samples


def test_missing_prepared_data_is_asked_for_in_a_form_that_works(enter):
    enter("v14/chats")
    manifest = Manifest.load("host/run.toml")
    shutil.copytree("host/run.files", "fetched", ignore=shutil.ignore_patterns("converted"))
    with pytest.raises(DataError, match=r"prepared data, .* \.files folder, .* next to the owner's key"):
        upgraded_data(manifest, folders=[Path("fetched")])
    assert upgraded_data(manifest, folders=[Path("host/run.files")]).table["files"] != manifest.data["files"]


def test_a_missing_index_is_named():
    with pytest.raises(DataError, match="the list of its files is not on this machine"):
        upgraded_data(Manifest.load(FIXTURES / "v4/host/run.toml"), copy=[FIXTURES / "v4"])


def test_the_pieces_that_were_uploaded_to_a_server_are_enough(monkeypatch):
    monkeypatch.setattr(indexes, "SHARD_BYTES", 2000)
    write_sums("a/sums.jsonl")
    manifest = outdated({"source": "files", "path": "a"})
    (file,) = index_of(manifest.data).files
    assert len(file.pieces) > 1
    Path("uploads").mkdir()
    for offset, piece in file.ranges():
        Path("uploads", piece.digest).write_bytes(Path("a/sums.jsonl").read_bytes()[offset : offset + piece.size])
    shutil.rmtree("a")
    assert upgraded_data(manifest, folders=[Path("uploads")]).has_same_samples


def released(data, protocol=13):
    """Return a manifest whose rows are read as they are today."""
    return outdated({"source": "files", "packing": "best-fit"} | data, retired={}).replace(protocol=protocol)


def epoch_of(table):
    """Count the examples that a node trains in an epoch."""
    config = DataConfig.from_table(table)
    index, paths = open_index(config, ByteTokenizer(), context=MODEL["context"])
    cache = ShardCache(Path(table["files"]))
    cache.shards.mkdir(parents=True)
    shards = ShardTokenizer(config, index, paths, cache, ByteTokenizer())
    samples = ShardSamples(shards.schedule, cache, shards.prepare)
    batch = samples.batch(np.arange(shards.schedule.units))
    text = ByteTokenizer().decode(batch.tokens[batch.positions >= 0].tolist())
    return Counter(text.split("\0")[:-1])


@pytest.fixture
def pin_without_digests(monkeypatch):
    """Return a context in which data is pinned as protocols 13 and 14 did."""

    def pin(survey, config):
        return pin_survey(dataclasses.replace(survey, index=survey.index.without_samples()), config)

    @contextlib.contextmanager
    def context():
        with monkeypatch.context() as earlier:
            earlier.setattr("atoll.organiser.data.pinning.pin_survey", pin)
            yield

    return context


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("change", [None, "left out", "other mask"])
def test_one_changed_example_in_a_late_shard_shows_although_the_counts_are_equal(change, monkeypatch):
    monkeypatch.setattr(indexes, "SHARD_BYTES", 2000)
    write_sums("a/sums.jsonl")
    manifest = released({"path": "a"})
    encode = Encoder._example

    def encode_later(self, example, chats):
        (tokens,) = encode(self, example, chats)
        if change is None or example.prompt != "190+190=":
            return [tokens]
        return [tokens[:0] if change == "left out" else tokens % NO_LOSS]

    monkeypatch.setattr(Encoder, "_example", encode_later)
    stored = index_of(manifest.data)
    cache = ShardCache(Path("recounted"))
    _, paths = open_index(DataConfig.from_table(manifest.data), ByteTokenizer())
    shards = ShardTokenizer(DataConfig.from_table(manifest.data), stored, paths, cache, ByteTokenizer())
    counts = [(shards.count(Part(number, 0)).sequences,) for number in range(len(stored.shards))]
    assert len(counts) > 4
    assert counts == [shard.sequences for shard in stored.shards]

    upgraded = upgraded_data(manifest)
    assert upgraded.has_same_samples == (upgraded.table == manifest.data) == (change is None)


@pytest.mark.parametrize("protocol", [13, 14])
def test_examples_without_a_digest_begin_again_and_get_one(pin_without_digests, protocol):
    write_sums("a/sums.jsonl")
    with pin_without_digests():
        manifest = released({"path": "a"}, protocol)
    upgraded = upgraded_data(manifest)
    assert not upgraded.has_same_samples
    assert epoch_of(upgraded.table) == epoch_of(manifest.data)
    assert upgraded_data(manifest.model_copy(update={"data": upgraded.table})).has_same_samples


def test_small_data_that_was_trained_whole_stays_so(pin_without_digests):
    write_rows("sums.jsonl", ({"prompt": f"{n}+{n}=", "completion": str(2 * n)} for n in range(30)))
    with pin_without_digests():
        tables = complete(
            {"name": "old", "model": MODEL, "data": {"source": "files", "path": "sums.jsonl"}}, digest=False
        )
    upgraded = upgraded_data(Manifest.from_dict(tables | {"protocol": 14}))
    assert upgraded.table["too_small"]
    assert list(epoch_of(upgraded.table).values()) == [1] * 30


def test_a_node_computes_an_index_that_was_pinned_without_digests(pin_without_digests, monkeypatch):
    write_sums("a/sums.jsonl")
    with pin_without_digests():
        config = DataConfig.from_table(released({"path": "a"}).data)
    monkeypatch.setenv("ATOLL_CACHE", "elsewhere")
    assert open_index(config, ByteTokenizer(), context=MODEL["context"])[0].digest() == config.files


def test_examples_that_cannot_be_read_are_not_taken_to_be_the_same(whole_files):
    write_sums("a/sums.jsonl")
    manifest = released({"path": "a"})
    shutil.rmtree("a")
    with pytest.raises(DataError, match="--data COPY"):
        upgraded_data(manifest)


def test_private_data_cannot_be_compared():
    assert not upgraded_data(released({"source": "private"})).has_same_samples


@pytest.mark.parametrize("has_examples", [False, True])
def test_hub_data_that_was_too_large_to_count_goes_on_only_as_plain_text(hub, monkeypatch, has_examples):  # noqa: F811
    monkeypatch.setattr("atoll.organiser.data.counting.COUNTED_HUB_BYTES", 0)
    if has_examples:
        write_sums("sums.jsonl")
        hub.card = {}
        hub.files.clear()
        hub.files["train.jsonl"] = Path("sums.jsonl").read_bytes()
    manifest = released({"source": "hub", "path": f"hf://{NAME}"})
    assert "packing" in manifest.data
    assert upgraded_data(manifest).has_same_samples != has_examples
    # The same holds if --data names it again.
    assert not upgrade_for_new_data(manifest).has_same_samples
    assert has_same_index(manifest, manifest) != has_examples


@pytest.mark.parametrize("long_rows", [20, 200])
def test_a_run_that_has_cut_its_answers_goes_on_cutting_them(pin_without_digests, long_rows):
    write_sums("a/sums.jsonl", answer=lambda total: str(total) * (200 if total < 2 * long_rows else 1))
    with pin_without_digests():
        manifest = released({"path": "a", "overlong": "truncate"}, 14)
    by_default = {key: value for key, value in manifest.data.items() if key != "overlong"}
    upgraded = upgraded_data(manifest.model_copy(update={"data": by_default}))
    assert upgraded.table["overlong"] == "truncate"
    assert epoch_of(upgraded.table) == epoch_of(manifest.data)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("choice", "is_prepared"),
    [({}, True), ({"text_field": "messages"}, False), ({"columns": "messages=messages,reasoning=why"}, False)],
)
def test_reasoning_that_the_template_never_wrote_stays_out(pin_without_digests, request, choice, is_prepared):
    if not is_prepared:
        request.getfixturevalue("whole_files")
    answer = {"role": "assistant", "content": "Even", "reasoning_content": "Twice a number"}
    turns = ([{"role": "user", "content": f"2*{n}?"}, answer] for n in range(200))
    write_rows("chats.jsonl", ({"messages": messages, "why": "It halves"} for messages in turns))
    with pin_without_digests():
        manifest = released({"path": "chats.jsonl", "chat_template": plain_template.TEXT} | choice, 14)
    # Today, no run can be signed with this template.
    template = "{% for m in messages %}{{ m.role }} {{ m.content }}{{ eos_token }}{% endfor %}"
    upgraded = upgraded_data(manifest.replace(data={"chat_template": template}))
    assert epoch_of(upgraded.table)["assistant Even"] > 150
