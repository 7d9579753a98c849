"""``atoll export --push-to-hub``, against a local imitation of the Hub."""

import json
import shutil
import socket
from pathlib import Path

import pytest
from huggingface_hub import constants

from atoll.__main__ import run
from atoll.node.hub.writing import writing
from atoll.protocol.base.errors import NetworkError
from tests.support.mock_hub_uploads import FULL, TOKEN, logged_in

FIXTURES = Path(__file__).parents[2] / "fixtures"
pytestmark = pytest.mark.filterwarnings("ignore:Use .content=")  # huggingface_hub causes it in its HTTP client.


@pytest.fixture
def hub(monkeypatch, tmp_path):
    shutil.copytree(FIXTURES / "v1" / "state", tmp_path / "state")
    monkeypatch.chdir(tmp_path)
    with logged_in(monkeypatch, tmp_path) as server:
        server.private.add("reef/tide")  # Also where a test makes that repository itself.
        yield server


def test_an_upload_has_the_files_of_the_export_and_replaces_only_an_earlier_model(hub, capsys):
    mine = {"LICENSE": b"mine", "model-best.safetensors": b"best", "adapter_notes.txt": b"notes"}
    hub.commit("reef/tide", mine)
    earlier = {"adapter_config.json": b"{}", "model-00001-of-00002.safetensors": b""}
    hub.commit("reef/tide", mine | earlier, "Outer step 7 of run 0123456789ab")
    assert run(["export", "state", "-o", "out"]) == 0
    Path("out/secret.txt").write_text("not part of the export")
    assert run(["export", "state", "-o", "out", "--force", "--push-to-hub", "reef/tide", "--json"]) == 0
    record = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert record["url"] == f"{hub.endpoint}/reef/tide"
    assert hub.models["reef/tide"] == {name: Path("out", name).read_bytes() for name in record["files"]} | mine
    assert b'from_pretrained("reef/tide")' in hub.models["reef/tide"]["README.md"]
    assert hub.messages == [f"Outer step 3 of run {record['run'][:12]}"]
    assert not list(Path().rglob("*kept-*"))


@pytest.mark.parametrize("path", ["model.safetensors", "adapter_config.json", "tokenizer.json"])
def test_a_model_that_atoll_has_not_uploaded_is_not_replaced(hub, capsys, path):
    hub.models["reef/tide"] = {path: b"mine"}
    assert run(["export", "state", "--push-to-hub", "reef/tide"]) == 2
    assert (path in capsys.readouterr().err, hub.models["reef/tide"]) == (True, {path: b"mine"})


def test_a_licence_that_the_owner_adds_during_the_transfer_stays_and_the_card_links_the_models(hub):
    hub.on_transfer = lambda: hub.models["reef/tide"].update(LICENSE=b"mine")
    Path("terms.txt").write_text("Only for reefs.")
    assert run(["export", "state", "--push-to-hub", "reef/tide", "--license", "terms.txt"]) == 0
    files = hub.models["reef/tide"]
    assert (files["LICENSE"], files["atoll-LICENSE"]) == (b"mine", b"Only for reefs.")
    assert files["README.md"].count(b"atoll-LICENSE") == files["README.md"].count(b"LICENSE") > 0


@pytest.mark.parametrize("is_xet", [False, True])
def test_a_full_quota_is_reported_in_the_hubs_words(hub, capsys, monkeypatch, tmp_path, is_xet):
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", not is_xet)
    monkeypatch.setenv("HF_XET_CACHE", str(tmp_path / "xet"))
    hub.quota = 0
    assert run(["export", "state", "--push-to-hub", "reef/tide"]) == 7
    assert FULL in capsys.readouterr().err


def test_a_rejected_card_is_reported_in_the_hubs_words(hub, capsys, monkeypatch):
    card = "---\nlicense: proprietary\n---\n"
    monkeypatch.setattr("atoll.organiser.exports.model_export.model_card", lambda *_: card)
    assert run(["export", "state", "--push-to-hub", "reef/tide"]) == 4
    assert '"proprietary" is not valid' in capsys.readouterr().err


@pytest.mark.parametrize(("flags", "is_private"), [([], True), (["--private"], True), (["--public"], False)])
def test_an_upload_needs_no_folder_and_is_public_only_on_request(hub, capsys, flags, is_private):
    assert run(["export", "state", "--push-to-hub", "new", *flags]) == 0
    assert f"{hub.endpoint}/reef/new" in capsys.readouterr().out
    assert ("reef/new" in hub.private, "model.safetensors" in hub.models["reef/new"]) == (is_private, True)
    assert [path.name for path in Path().iterdir()] == ["state"]


def test_a_public_repository_gets_an_upload_only_on_request(hub, capsys):
    hub.models["reef/public"] = {}
    assert run(["export", "state", "--push-to-hub", "reef/public"]) == 2
    assert ("is public; add --public" in capsys.readouterr().err, hub.models["reef/public"]) == (True, {})
    assert run(["export", "state", "--push-to-hub", "reef/public", "--public"]) == 0
    assert "model.safetensors" in hub.models["reef/public"]


@pytest.mark.parametrize(
    ("name", "token", "message"),
    [
        ("reef/a/b", TOKEN, "takes a repository such as"),
        ("reef/tide", "", "needs a Hugging Face account"),
        ("reef/tide", "hf_reads", "may not write to reef/tide"),
        ("others/tide", TOKEN, "may not write to others/tide"),
    ],
)
def test_a_refused_upload_names_the_fix(hub, capsys, monkeypatch, name, token, message):
    monkeypatch.setenv("HF_TOKEN", token)
    assert run(["export", "state", "--push-to-hub", name]) == 2
    assert (message in capsys.readouterr().err, hub.models) == (True, {})


def test_a_failed_transfer_commits_nothing_and_keeps_the_folder(hub, capsys):
    hub.faults.append("400")
    assert run(["export", "state", "-o", "out", "--push-to-hub", "reef/tide"]) == 4
    assert ("try it again" in capsys.readouterr().err, hub.models) == (True, {"reef/tide": {}})
    assert Path("out/model.safetensors").exists()


@pytest.mark.slow
def test_an_adapter_on_a_local_base_is_uploaded_only_merged(hub, capsys):
    shutil.copytree(FIXTURES / "v2", "lora")
    assert run(["export", "lora/state", "--push-to-hub", "reef/tide"]) == 2
    assert ("add --merge" in capsys.readouterr().err, hub.models) == (True, {})
    assert run(["export", "lora/state", "--push-to-hub", "reef/tide", "--merge"]) == 0
    assert {"config.json", "model.safetensors"} <= hub.models["reef/tide"].keys()


@pytest.mark.parametrize("kind", ["upload", "listing"])
def test_a_silent_hub_ends_every_request(hub, monkeypatch, kind):
    monkeypatch.setattr("atoll.node.hub.session.TIMEOUT", 0.1)
    monkeypatch.setattr("time.sleep", lambda seconds: None)  # The library waits before it repeats a request.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{silent.getsockname()[1]}")
        requests = {
            "upload": lambda api: api.create_repo("reef/tide"),
            "listing": lambda api: list(api.list_repo_tree("reef/tide")),  # It passes timeout=None.
        }
        with pytest.raises(NetworkError, match="timed out"), writing("reef/tide") as api:
            requests[kind](api)
