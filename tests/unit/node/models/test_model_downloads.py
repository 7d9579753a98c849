"""Model files come from a Hub that offers Xet, through faults of its storage, into the usual cache."""

import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import huggingface_hub
import pytest
from huggingface_hub import constants

from atoll.node.hub.access import download_files
from atoll.protocol.base.errors import ModelUnavailable, NetworkError
from tests.support.mock_hub import ALLOWANCE, COMMIT, MODEL, MockHub

WEIGHTS = "model.safetensors"
FILES = {"config.json": b"{}", WEIGHTS: random.Random(0).randbytes(80_000)}


@pytest.fixture
def hub(monkeypatch, tmp_path):
    with MockHub({}, dict(FILES)) as server:
        monkeypatch.delenv("HF_HUB_DISABLE_XET", raising=False)
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        settings = {"HF_HUB_DISABLE_XET": False, "HF_HUB_OFFLINE": False, "DOWNLOAD_CHUNK_SIZE": 1000}
        settings |= {"ENDPOINT": server.endpoint, "HF_HUB_CACHE": str(tmp_path / "hub")}
        settings["HUGGINGFACE_CO_URL_TEMPLATE"] = server.endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        for name, value in settings.items():
            monkeypatch.setattr(constants, name, value)
        monkeypatch.setattr("time.sleep", lambda seconds: None)
        huggingface_hub.close_session()
        yield server
        huggingface_hub.close_session()
    assert not server.xet_requests


def weights(on_progress=lambda *_: None):
    return download_files(MODEL, COMMIT, {WEIGHTS: len(FILES[WEIGHTS])}, on_progress)[WEIGHTS].read_bytes()


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("faults", [["403"] * 2, ["429"] * 7, ["503"] * 2, ["drop"] * 8])
def test_a_fault_of_the_storage_costs_no_byte_twice(hub, faults):
    hub.faults = ["cut", *faults]
    assert weights() == FILES[WEIGHTS]
    assert hub.starts == [0] + [40_000] * (len(faults) + 1)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("fault", ["403", "429", "503", "drop"])
def test_a_lasting_fault_is_named_and_a_later_attempt_resumes_in_the_space_that_is_left(hub, monkeypatch, fault):
    hub.faults = ["cut"] + [fault] * 1000
    with pytest.raises(NetworkError, match="cannot download" if fault == "drop" else f"HTTP {fault}.*wait a few"):
        weights()
    hub.faults, progress = [], []
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=40_000))
    assert weights(lambda *report: progress.append(report[1:])) == FILES[WEIGHTS]
    assert hub.starts[-1] == 40_000
    assert (progress[0], progress[-1]) == ((41_000, 80_000), (80_000, 80_000))


@pytest.mark.parametrize("name", FILES)
def test_damaged_bytes_never_reach_the_cache(hub, name):
    hub.faults = ["corrupt"]
    with pytest.raises(NetworkError, match="hash"):
        download_files(MODEL, COMMIT, {name: 0})
    assert huggingface_hub.try_to_load_from_cache(MODEL, name, revision=COMMIT) is None
    assert download_files(MODEL, COMMIT, {name: 0})[name].read_bytes() == FILES[name]


def test_huggingface_hub_finds_the_files_in_its_cache(hub):
    paths = download_files(MODEL, COMMIT, dict.fromkeys(FILES, 0))
    for name, path in paths.items():
        assert huggingface_hub.hf_hub_download(MODEL, name, revision=COMMIT, local_files_only=True) == str(path)
    found = huggingface_hub.scan_cache_dir(constants.HF_HUB_CACHE)
    assert ([repo.size_on_disk for repo in found.repos], found.warnings) == ([80_002], [])
    paths[WEIGHTS].resolve().unlink()
    assert weights() == FILES[WEIGHTS]


def test_the_nodes_of_a_machine_download_a_file_once(hub):
    with ThreadPoolExecutor(3) as pool:
        assert set(pool.map(lambda _: weights(), range(3))) == {FILES[WEIGHTS]}
    assert hub.downloads == [WEIGHTS]


def test_a_file_above_the_librarys_limit_for_http_is_downloaded(hub, monkeypatch):
    monkeypatch.setattr(constants, "MAX_HTTP_DOWNLOAD_SIZE", 1000)
    assert weights() == FILES[WEIGHTS]


@pytest.mark.parametrize("why", ["gated", "deleted", "missing", "disabled"])
def test_a_refused_model_is_unavailable_until_it_is_back(hub, why):
    hub.refusals[MODEL] = why
    with pytest.raises(ModelUnavailable, match=MODEL):
        weights()
    hub.refusals.clear()
    assert weights() == FILES[WEIGHTS]


def test_a_used_up_allowance_is_explained_in_the_hubs_words(hub):
    hub.refusals[MODEL] = "allowance"
    with pytest.raises(NetworkError, match="HTTP 402") as caught:
        weights()
    assert ALLOWANCE in str(caught.value)
    assert "check the name" not in str(caught.value)
