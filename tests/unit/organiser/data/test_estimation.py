"""Reading examples once, in batches, and estimating them from a sample."""

import gzip
import json
from collections import Counter

import pytest

from atoll.node.data.formats.documents import Reader
from atoll.node.data.shards import schedule_for
from atoll.node.data.tokens import template_pool, templates
from atoll.node.data.tokens.packing import Encoder
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.organiser.data import row_cache
from atoll.organiser.data.estimation import estimate, sampling
from atoll.organiser.data.estimation.estimate import estimate_of
from atoll.organiser.data.pinning import survey_of
from atoll.organiser.data.row_cache import remembering
from tests.support.mock_hub import NAME

from ...node.data.chats import bot, chunks_of, config, make_tokenizer, template, user
from ...node.data.data_hub import hub  # noqa: F401

BYTES = ByteTokenizer()
CONTEXT = 512


def rows_of(count):
    """Return rows that grow longer, and of which every second one is short."""
    return [
        {"prompt": f"Tide {at}?", "completion": "high" + " up" * (at % 2) * (60 * at // count)} for at in range(count)
    ]


def write(path, rows):
    lines = "".join(json.dumps(row) + "\n" for row in rows)
    if path.suffix == ".parquet":
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    elif path.suffix == ".gz":
        path.write_bytes(gzip.compress(lines.encode()))
    elif path.suffix == ".csv":
        path.write_text("prompt,completion\n" + "".join("{prompt},{completion}\n".format(**row) for row in rows))
    else:
        path.write_text(json.dumps(rows) if path.suffix == ".json" else lines)
    return path


def data_at(path, **fields):
    return config(**{"path": str(path), "packing": "best-fit", "val_tokens": 200} | fields)


@pytest.fixture
def work(monkeypatch):
    """Counts the files that are parsed and the examples that are tokenised."""
    calls = Counter()

    def watch(owner, name, key):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: calls.update([key]) or original(*arguments))

    watch(Reader, "_examples", "parsed")
    watch(Encoder, "_example", "tokenised")
    return calls


@pytest.fixture
def small_samples(monkeypatch):
    monkeypatch.setattr(sampling, "SAMPLE_ROWS", 200)
    monkeypatch.setattr(sampling, "SCANNED_BYTES", 30_000)
    monkeypatch.setattr(estimate, "PIECE_BYTES", 2000)
    monkeypatch.setattr(estimate, "EXACT_ROWS", 400)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("has_room", [True, False])
def test_remembering_saves_work_and_changes_no_result(tmp_path, monkeypatch, work, has_room):
    path = write(tmp_path / "a.jsonl", [*rows_of(200), {"prompt": "Why?", "completion": ""}, 7])
    cases = [(data_at(path), CONTEXT), (data_at(path, packing="single"), 100), (data_at(path, loss_on="all"), CONTEXT)]
    expected = [survey_of(data, BYTES, context) for data, context in cases]
    assert expected[0].broken
    assert expected[0].report.dropped
    if not has_room:
        monkeypatch.setattr(row_cache, "MAX_BYTES", 0)
    with remembering():
        assert [survey_of(data, BYTES, context) for data, context in cases] == expected
        work.clear()
        survey_of(data_at(path, packing="single"), BYTES, CONTEXT)
    assert bool(work) != has_room


def test_the_data_is_read_once_until_it_changes(tmp_path, work):
    write(tmp_path / "a.jsonl", rows_of(100))
    with remembering():
        first = survey_of(data_at(tmp_path), BYTES, CONTEXT)
        assert work["parsed"] == 1
        assert work["tokenised"] <= 105
        assert survey_of(data_at(tmp_path, epoch_units=5), BYTES, CONTEXT) is first
        write(tmp_path / "a.jsonl", rows_of(120))
        assert survey_of(data_at(tmp_path), BYTES, CONTEXT).tally.examples == 120
        write(tmp_path / "b.jsonl", [{"prompt": "New?", "completion": "Yes"}])
        assert survey_of(data_at(tmp_path), BYTES, CONTEXT).tally.examples == 121


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("suffix", ["jsonl", "jsonl.gz", "json", "csv", "parquet"])
def test_a_sample_estimates_a_sorted_file(tmp_path, small_samples, work, suffix):
    data = data_at(write(tmp_path / f"a.{suffix}", rows_of(1000)), hold_out=True)  # As large data does.
    found = estimate_of(data, BYTES, CONTEXT)
    assert found.sampled == work["tokenised"] < 210
    exact = survey_of(data, BYTES, CONTEXT)
    for name in ("examples", "tokens", "trained", "sequences"):
        assert getattr(found.tally, name) == pytest.approx(getattr(exact.tally, name), rel=0.05), name
    assert schedule_for(data, found.index, CONTEXT, is_bytes=True).units == found.tally.sequences


def test_each_source_of_a_mixture_is_estimated(tmp_path, small_samples):
    large = write(tmp_path / "large.jsonl", rows_of(900))
    small = write(tmp_path / "small.csv", rows_of(50))
    held = write(tmp_path / "held.jsonl", rows_of(7))
    data = data_at(f"{large}|{small}", weights="3,1", val_path=str(held), packing="single")
    mixture = schedule_for(data, estimate_of(data, BYTES, CONTEXT).index, CONTEXT, is_bytes=True)
    assert [size / CONTEXT for _, _, size in mixture.epoch().sources] == pytest.approx([900, 50], rel=0.06)


def test_an_estimate_downloads_only_some_files(hub, tmp_path, small_samples):  # noqa: F811
    rows = rows_of(1200)
    hub.card = {"dataset_info": {"features": [{"name": name, "dtype": "string"} for name in rows[0]]}}
    hub.files.clear()
    hub.files |= {f"train-{at}.jsonl": write(tmp_path / "a.jsonl", rows[at::11]).read_bytes() for at in range(11)}
    data = data_at(f"hf://{NAME}").model_copy(update={"source": "hub"})
    assert estimate_of(data, BYTES, CONTEXT).tally.examples == pytest.approx(1200, rel=0.05)
    assert len(set(hub.downloads)) == sampling.FEWEST_PIECES


def test_small_data_plain_text_and_useless_rows_are_not_estimated(tmp_path, small_samples):
    assert estimate_of(data_at(write(tmp_path / "a.jsonl", rows_of(300))), BYTES, CONTEXT) is None
    assert estimate_of(data_at(write(tmp_path / "b.jsonl", [{"text": "High tide."}] * 900)), BYTES, CONTEXT) is None
    assert estimate_of(data_at(write(tmp_path / "c.jsonl", rows_of(900)), overlong="drop"), BYTES, 8) is None


@pytest.mark.slow
def test_several_processes_give_the_tokens_of_single_conversations(tmp_path, monkeypatch):
    monkeypatch.setattr(template_pool, "GROUP", 3)
    monkeypatch.setattr(template_pool, "TURNS_PER_PROCESS", 1)
    monkeypatch.setattr(templates, "MAX_TURNS", 6)
    rejecting = "{% if '5' in messages[0].content %}{{ raise_exception('no fives') }}{% endif %}"
    data = config(chat_template=rejecting + template("chatml"))
    rows = [{"messages": [user(f"Tide {at}?"), bot("high " * at)] * (1 + at % 4)} for at in range(1, 30)]
    chunks = chunks_of(tmp_path / "data", rows, data)
    encoder = Encoder(make_tokenizer(tmp_path), data, processes=2)
    singly = [next(encoder.encode([chunk])).tokens.tolist() for chunk in chunks]
    assert len(encoder.report.dropped) == 2
    next(encoder.encode(chunks))  # The replies that nobody reads must not reach the next caller.
    assert [tokens.tolist() for tokens, _ in encoder.encode(chunks)] == singly
