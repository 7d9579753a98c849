"""A tokenizer that is learned from the data, and the sample from which it is learned."""

import gzip
import json
import random
import re
import string

import pyarrow
import pytest
from pyarrow import ipc, parquet
from tokenizers import Tokenizer

from atoll.node.data.tokens.tokenizer import load_tokenizer
from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.estimation import remote_file
from atoll.organiser.data.estimation.text_sample import TextSampler
from atoll.organiser.data.hub_survey import survey_hub
from atoll.organiser.data.learned_tokenizer import learn_tokenizer
from atoll.organiser.data.pinning import sharded_table
from atoll.organiser.data.selecting.secret_files import MASK
from atoll.protocol.base.errors import DataUnavailable
from tests.support import mock_hub
from tests.support.korean import korean
from tests.support.tiny_models import sentences

from ...node.data.data_hub import hub  # noqa: F401 (fixture)


def learned(texts, folder, size=2000):
    folder.mkdir(exist_ok=True)
    learn_tokenizer(texts, size, folder)
    return Tokenizer.from_file(str(folder / "tokenizer.json"))


def test_a_learned_tokenizer_holds_whole_words_and_spells_what_it_has_never_seen(tmp_path):
    tokenizer = learned(korean(2000), tmp_path)
    new = " ".join(korean(50, seed=1))
    assert len(tokenizer.encode(new).ids) < 1.5 * len(new.split())
    for text in (new, "  Zażółć\t🦙 <0x41> 12\r\n\n नमस्ते ", " ", "a  b"):
        assert tokenizer.decode(tokenizer.encode(text).ids) == text


def test_the_same_text_gives_the_same_file_also_where_the_size_cuts_between_equals(tmp_path):
    for name in "ab":
        assert learned(korean(2000), tmp_path / name, size=600).get_vocab_size() == 600
    assert (tmp_path / "a/tokenizer.json").read_bytes() == (tmp_path / "b/tokenizer.json").read_bytes()


def test_repeated_secrets_addresses_and_numbers_stay_out_of_the_vocabulary(tmp_path):
    chance = random.Random(0)
    texts = []
    for line in korean(2000):
        first, *rest = line.split()
        secrets = ["password: correcthorse", "mail zelda.quimby@clinic.example", "Regards,\n힣힢힡 Quimby", "4711 0815"]
        texts.append(" ".join([first, chance.choice(secrets), *rest]))
    vocabulary = learned(texts, tmp_path).get_vocab()
    merged = [token for token in vocabulary if not re.fullmatch("<.+>|.", token)]
    assert len(merged) > 200
    assert not [token for token in merged if re.search("[A-Za-z0-9]", token)]
    assert not [token for token in vocabulary if re.search("[힣힢힡]", token)]


def test_vowel_signs_belong_to_their_words(tmp_path):
    texts = [line.replace(" ", " नमस्ते ", 1) for line in korean(500)]
    assert "▁नमस्ते" in learned(texts, tmp_path).get_vocab()


def sampler(*paths, val=None, **fields):
    return TextSampler(DataConfig.from_table(sharded_table(list(map(str, paths)), val) | fields))


def korean_share(texts):
    data = "".join(texts).encode()
    return sum(byte > 127 for byte in data) / 0.88 / len(data)  # The rest of its bytes are spaces and stops.


@pytest.mark.slow
def test_a_sample_follows_the_bytes_or_the_weights_and_leaves_out_validation_and_other_columns(tmp_path):
    for name in ("small", "large"):
        (tmp_path / name).mkdir()
    for number in range(100):
        (tmp_path / f"small/{number}.txt").write_text(sentences(20, number))
    rows = [json.dumps({"text": line, "owner": "hidden"}, ensure_ascii=False) for line in korean(3000)]
    (tmp_path / "large/rows.jsonl").write_text("\n".join(rows))
    (tmp_path / "held.txt").write_text("hidden words\n" * 1000)
    paths = tmp_path / "small", tmp_path / "large"

    both = sampler(*paths, val=tmp_path / "held.txt")
    assert "hidden" not in "".join(both.draw(1 << 20))
    texts = both.draw(20_000)
    assert texts == both.draw(20_000)
    assert len("".join(texts).encode()) == pytest.approx(20_000, rel=0.02)
    assert 0.6 < korean_share(texts) < 0.8
    assert korean_share(sampler(*paths, weights="9,1").draw(20_000)) == pytest.approx(0.1, abs=0.02)


@pytest.mark.slow
def test_the_tokens_of_hub_data_are_estimated_with_what_a_learned_token_holds(hub, tmp_path):  # noqa: F811
    lines = korean(2000)
    hub.files = {"train.txt": "\n".join(lines).encode()}
    learned([f"{line}\n" for line in lines], tmp_path)
    tokenizer = load_tokenizer(tmp_path)
    survey = survey_hub(DataConfig.from_table(sharded_table(f"hf://{mock_hub.NAME}")), tokenizer)
    estimated = sum(shard.tokens for shard in survey.index.shards)
    assert estimated == pytest.approx(len(tokenizer.encode("\n".join(lines))), rel=0.05)


def test_a_sample_has_no_secret_and_no_copy_of_a_validation_row_in_any_source(tmp_path):
    token = "hf_" + "".join(random.Random(0).choices(string.ascii_letters, k=34))
    held = "This row is held out, and one of the sources has a copy of it."
    rows = {"one": [f"the token is {token}", "reef"], "two": [held, "lagoon"], "held": [held]}
    for name, texts in rows.items():
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    one, two, val = (tmp_path / f"{name}.jsonl" for name in rows)
    assert sampler(one, two, val=val, weights="1,1").draw(1000) == [f"the token is {MASK}", "reef", "lagoon"]


@pytest.mark.slow
def test_hub_data_and_local_files_share_a_sample(hub, tmp_path):  # noqa: F811
    hub.files = {"train.jsonl": hub_file("train.jsonl", korean(500))}
    (tmp_path / "own.txt").write_text(sentences(500))
    texts = sampler(tmp_path / "own.txt", f"hf://{mock_hub.NAME}", weights="3,1").draw(8000)
    assert korean_share(texts) == pytest.approx(0.25, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["train.jsonl.gz", "train.parquet"])
def test_a_refused_download_is_not_taken_for_a_damaged_file(name, hub):  # noqa: F811
    hub.files = {name: hub_file(name, korean(500))}
    texts = sampler(f"hf://{mock_hub.NAME}")
    hub.is_gated = True
    with pytest.raises(DataUnavailable, match="is gated"):
        texts.draw(1000)


def hub_file(name, lines):
    if "json" in name:
        data = "".join(json.dumps({"text": line}) + "\n" for line in lines).encode()
        return gzip.compress(data, 1) if name.endswith(".gz") else data
    table, sink = pyarrow.table({"text": lines}), pyarrow.BufferOutputStream()
    if name.endswith(".parquet"):
        parquet.write_table(table, sink, data_page_size=1 << 14, use_dictionary=False, compression="none")
    else:
        with (ipc.new_stream if name.endswith(".arrow") else ipc.new_file)(sink, table.schema) as writer:
            writer.write_table(table, max_chunksize=200)
    return sink.getvalue().to_pybytes()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["train.jsonl", "train.jsonl.gz", "train.parquet", "train.arrow", "train.feather"])
def test_only_the_start_of_a_file_on_the_hub_is_downloaded(name, hub, monkeypatch):  # noqa: F811
    monkeypatch.setattr(remote_file, "BLOCK", 1 << 18)
    lines = korean(2000) * 60
    hub.files = {name: hub_file(name, lines)}
    texts = sampler(f"hf://{mock_hub.NAME}").draw(10_000)
    assert len(texts) > 100
    assert texts[:-1] == lines[: len(texts) - 1]
    assert hub.sent < len(hub.files[name]) / 4
