"""The tokenizer that ``atoll host`` and ``atoll plan`` give to a large preset."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from huggingface_hub import constants

from atoll.__main__ import run
from atoll.node.data.tokens.tokenizer import load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.node.models.files import looking_in
from atoll.organiser.data.token_ids import holds_token_ids
from atoll.organiser.drafts import tokenizer_choice
from atoll.organiser.drafts.draft_to_manifest import model_table
from atoll.organiser.drafts.from_flags import read_flags
from atoll.organiser.exports.model_export import export_model
from atoll.protocol.rules.manifest import Manifest
from tests.support import mock_hub, tiny_models
from tests.support.hosting import free_port
from tests.support.korean import korean

from ...node.models import model_hub
from ...node.models.hf_models import checkpoint
from ...node.models.model_hub import hub, move_to  # noqa: F401 (fixtures)

SHRUNK = "--set model.layers=1 --set model.width=40 --set model.ffn=16 --context 16"
"""The choice follows the preset's name, so the model itself can be small."""
PADDED_ROWS = 320
"""The rows for the 290 tokens of the tiny tokenizer."""
QK_NORMS = 12 * 2 * 64
"""The parameters of QK-norm in ``60m``, which it has only with a tokenizer."""
PLAN = "plan --up 1Gbit --tokens 1M"


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    """The files that the mock Hub serves."""
    return tiny_models.write_tokenizer(tmp_path_factory.mktemp("tokenizer"))


@pytest.fixture(autouse=True)
def mock(hub, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr(tokenizer_choice, "TOKENIZER", model_hub.NAME)
    monkeypatch.setattr(tokenizer_choice, "REVISION", model_hub.COMMIT)
    monkeypatch.setattr("os.execv", lambda *_: None)
    monkeypatch.chdir(tmp_path)
    Path("corpus").mkdir()
    Path("corpus/text.txt").write_text(tiny_models.sentences(3000))
    return hub


@pytest.fixture
def atoll(capsys):
    def atoll(line, code=0):
        found = run(line.split())
        output = capsys.readouterr()
        assert found == code, output.err
        return output

    return atoll


def host(words):
    server = f"--public-name 127.0.0.1 --listen 127.0.0.1:{free_port()} --http off --skip-check --service systemd"
    return f"host --state server {server} --preset 60m {SHRUNK} --data corpus {words}"


@pytest.mark.slow
def test_host_names_a_tokenizer_and_serves_it_to_a_node_without_the_hub(atoll, llama, move_to, monkeypatch):  # noqa: F811
    assert f"tokenizer: that of {model_hub.NAME}" in atoll(host("--verbose")).out
    model = read_model_table(Manifest.load("server/run.toml").model)
    original = load_tokenizer(llama)
    assert model.vocab == PADDED_ROWS > original.size > 256

    move_to("node")
    shutil.rmtree("organiser")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with looking_in(Path("server/run.files").absolute()):
        served = load_tokenizer(spec_of(model).tokenizer_folder())
    text = tiny_models.sentences(3)
    assert served.encode(text) == original.encode(text)


@pytest.mark.slow
def test_text_that_the_default_suits_badly_gets_its_own_tokenizer_which_is_served_and_exported(atoll, move_to):  # noqa: F811
    Path("corpus/text.txt").write_text("\n".join(korean(5000)))
    assert "learning a tokenizer" in atoll(f"{PLAN} --preset 60m --data corpus").err
    output = atoll(host(""))
    assert "tokenizer: learned from the data" in output.out
    assert "learning a tokenizer" not in output.err
    model = read_model_table(Manifest.load("server/run.toml").model)
    assert not model.has_qk_norm, "llama.cpp would put a space before each text"

    move_to("node")
    shutil.rmtree("organiser")
    with looking_in(Path("server/run.files").absolute()):
        served = load_tokenizer(spec_of(model).tokenizer_folder())
        record = export_model(checkpoint(model, spec_of(model).initial()), Path("export"))
    text = " ".join(korean(20, seed=1))
    assert len(text.encode()) > 6 * len(served.encode(text))
    assert load_tokenizer(Path("export")).encode(text) == served.encode(text)
    assert served.decode(served.encode(text)) == text
    assert "tokenizer.model" in record["files"], "llama.cpp needs it"
    assert not record["licenses"]


@pytest.mark.slow
@pytest.mark.parametrize("is_noise", [False, True])
def test_the_default_stays_if_it_suits_the_text_or_no_tokenizer_would(is_noise, capsys, monkeypatch):
    monkeypatch.setattr(tokenizer_choice, "SUITABLE_BYTES_PER_TOKEN", 1.5)  # The tiny default knows few words.
    text = "\n".join(map(str, range(10**6, 10**6 + 40_000))) if is_noise else tiny_models.sentences(8000)
    Path("corpus/text.txt").write_text(text)
    chosen, _ = tokenizer_choice.with_tokenizer(read_flags({"preset": "60m", "data": ["corpus"]}))
    assert chosen.model_choice.tokenizer == str(tokenizer_choice._local_copy())
    assert ("learning a tokenizer" in capsys.readouterr().err) == is_noise


def test_a_plan_without_data_counts_the_subwords_without_a_download(atoll, mock):
    subwords, plain = (json.loads(atoll(f"plan --preset 60m --json {more}").out) for more in ("", "--tokenizer bytes"))
    assert subwords["parameters"] - plain["parameters"] == 2 * 640 * (tokenizer_choice.VOCABULARY - 256) + QK_NORMS
    assert not mock.requested


def test_a_plan_says_why_a_preset_is_larger_than_its_name(atoll, mock):
    subwords, plain = (atoll(f"plan --preset 60m {more}").out for more in ("", "--tokenizer bytes"))
    assert "parameters: a vocabulary of 49,152 tokens adds 62.9M in embeddings" in subwords
    assert "in embeddings" not in plain


@pytest.mark.slow
def test_a_run_without_data_gets_the_tokenizer_that_its_plan_has_assumed(atoll):
    atoll(host("--tokens 1M").replace("--data corpus", ""))
    assert Manifest.load("server/run.toml").model["vocab"] == PADDED_ROWS


@pytest.mark.slow
def test_a_server_without_the_hub_warns_and_its_folder_keeps_bytes(atoll, mock, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert atoll(host("")).err.count("the model will read single bytes") == 1
    signed = Path("server/run.toml").read_bytes()
    assert Manifest.load("server/run.toml").model["vocab"] == 256

    # The folder now looks like one of an earlier release: its options name no tokenizer.
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    for words in ("", "--tokenizer bytes"):
        atoll(host(words))
    assert Path("server/run.toml").read_bytes() == signed
    assert not mock.requested
    assert "another --tokenizer" in atoll(host(f"--tokenizer {model_hub.NAME}"), code=6).err


@pytest.mark.slow
def test_a_plan_counts_the_embeddings_and_the_subwords_and_downloads_once(atoll, llama, monkeypatch):
    def plan(words):
        found = json.loads(atoll(f"{PLAN} --preset 60m --data corpus --json {words}").out)
        del found["outlay"]["command"]  # It repeats the options.
        return found

    chosen = plan("")
    plain = plan("--tokenizer bytes")
    assert chosen == plan(f"--tokenizer {llama}")
    assert chosen["parameters"] - plain["parameters"] == 2 * 640 * (PADDED_ROWS - 256) + QK_NORMS
    assert chosen["epochs"] > 1.5 * plain["epochs"]
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert plan("") == chosen


@pytest.mark.parametrize(
    ("options", "note"),
    [
        ({"preset": "10m"}, None),
        ({"settings": ["model.vocab=300"]}, None),
        ({"tokenizer": "bytes"}, "each token is one byte"),
        ({"settings": ["model.tokenizer=bytes"]}, "each token is one byte"),
        ({"data": ["stdlib"]}, "gives it subwords"),
        ({"data": ["private"]}, "gives it subwords"),
        ({"data": None}, "gives it subwords"),
        ({"data": ["train.bin"]}, "holds token ids"),
        ({"data": ["ids.jsonl"]}, "holds token ids"),
        ({"data": ["corpus:1", "train.bin:1"]}, "holds token ids"),
    ],
)
def test_the_other_cases_keep_bytes_and_need_no_hub(options, note, mock):
    np.arange(200, dtype="<u2").tofile("train.bin")
    Path("ids.jsonl").write_text('{"input_ids": [5, 6, 7]}\n' * 20)
    given = read_flags({"preset": "150m", "data": ["corpus"]} | options, options.get("settings"))
    chosen, notes = tokenizer_choice.with_tokenizer(given)
    assert "tokenizer" not in model_table(chosen)
    assert not mock.requested
    assert not notes.warnings
    assert [note in line for line in notes.lines] == ([True] if note else [])


@pytest.mark.parametrize(
    ("name", "column", "is_tokenised"),
    [("train.jsonl", "text", False), ("train.jsonl", "input_ids", True), ("train.bin", None, True)],
)
def test_token_ids_on_the_hub_are_found_without_a_download(name, column, is_tokenised, monkeypatch):
    with mock_hub.MockHub({name: b"x" * 100}) as data:
        data.card = column and {"dataset_info": {"features": [{"name": column, "dtype": "string"}]}}
        monkeypatch.setattr(constants, "ENDPOINT", data.endpoint)
        template = data.endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        config = DataConfig.from_table({"source": "hub", "path": f"hf://{mock_hub.NAME}"})
        assert holds_token_ids(config) == is_tokenised
    assert not data.downloads


def test_manifest_new_keeps_bytes_and_says_so(atoll, mock):
    line = f"manifest new --force --preset 60m {SHRUNK} --data corpus"
    assert "gives it subwords" in atoll(line).out
    default = Path("run.toml").read_text()
    assert "subwords" not in atoll(f"{line} --tokenizer bytes").out
    assert Path("run.toml").read_text() == default
    assert not mock.requested


def test_bytes_are_refused_for_a_pretrained_model_and_a_folder_of_that_name_is_a_tokenizer(atoll):
    assert "only for a new built-in model" in atoll(f"{PLAN} --model reef/tiny --tokenizer bytes", code=2).err
    assert json.loads(atoll("data show corpus --tokenizer bytes --json").out)["examples"]
    Path("bytes").mkdir()
    assert read_flags({"tokenizer": "bytes"}).model_choice.tokenizer == "bytes"


@pytest.mark.parametrize("length", [0, 100])
def test_a_damaged_copy_of_the_tokenizer_is_replaced(length):
    file = tokenizer_choice._local_copy() / "tokenizer.json"
    whole = file.read_bytes()
    file.write_bytes(whole[:length])
    assert (tokenizer_choice._local_copy() / file.name).read_bytes() == whole


def test_a_copy_without_a_digest_still_serves_without_the_hub(monkeypatch):
    def unreachable(*_):
        raise tokenizer_choice.NetworkError("the Hub is down")

    folder = tokenizer_choice._local_copy()
    folder.with_name(f"{folder.name}.complete").write_text("")
    monkeypatch.setattr(tokenizer_choice, "list_files", unreachable)
    assert tokenizer_choice._local_copy() == folder
