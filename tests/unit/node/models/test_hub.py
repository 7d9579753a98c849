"""Models from the Hub, against a local server that imitates its API for model repositories."""

from __future__ import annotations

import contextlib
import hashlib
import json
import shutil
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import numpy as np
import pytest
from huggingface_hub import constants

from atoll.node.models import files
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.organiser.drafts.model_pins import pin_model
from atoll.protocol.base.errors import ConfigError, DiskFull, NetworkError

NAME, COMMIT = "reef/tiny", "a1" * 20


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *arguments):
        pass

    def do_GET(self):
        hub, path = self.server, self.path.partition("?")[0]
        status, body, headers = 404, b"", {"X-Error-Code": "RepoNotFound"}
        if path in (f"/api/models/{NAME}", f"/api/models/{NAME}/revision/{COMMIT}"):
            siblings = [{"rfilename": name, "size": len(data) * hub.scale} for name, data in hub.files.items()]
            status, body, headers = 200, json.dumps({"id": NAME, "sha": COMMIT, "siblings": siblings}).encode(), {}
        elif path.startswith(f"/{NAME}/resolve/{COMMIT}/") and hub.is_gated:
            status, headers = 403, {"X-Error-Code": "GatedRepo"}
        elif path.startswith(f"/{NAME}/resolve/{COMMIT}/"):
            name = path.rpartition("/")[2]
            hub.requested.add(name)
            status, body = 200, hub.files[name]
            headers = {"X-Repo-Commit": COMMIT, "ETag": hashlib.sha256(body).hexdigest()}
            if "Range" in self.headers and hub.has_ranges:
                first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
                headers["Content-Range"] = f"bytes {first}-{last}/{len(body)}"
                status, body = 206, body[first : last + 1]
        self.send_response(status)
        for key, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(key, value)
        self.end_headers()
        if self.command == "GET":
            is_cut = len(body) > 20_000 and hub.cuts and hub.cuts.pop()
            hub.sent += len(body) * path.endswith(".safetensors")
            with contextlib.suppress(ConnectionError):
                self.wfile.write(body[: len(body) // 2] if is_cut else body)

    do_HEAD = do_GET


@pytest.fixture
def move_to(tmp_path, monkeypatch):
    """Returns a function that switches to the empty caches of another machine."""

    def move(machine):
        monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / machine / "atoll"))
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / machine / "hub"))

    return move


@pytest.fixture
def hub(llama, monkeypatch, move_to):
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.files = {path.name: path.read_bytes() for path in llama.iterdir()}
        server.files |= {"pytorch_model.bin": b"a pickle", "modeling.py": b"code"}
        server.is_gated, server.scale, server.requested = False, 1, set()
        server.has_ranges, server.cuts, server.sent = True, [], 0
        endpoint = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setattr(constants, "ENDPOINT", endpoint)
        monkeypatch.setattr(
            constants, "HUGGINGFACE_CO_URL_TEMPLATE", endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        )
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        move_to("organiser")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def pinned(name=NAME, **table):
    return read_model_table(pin_model({"source": "hf", "name": name} | table))


def test_a_node_downloads_the_pinned_revision_and_nothing_else(hub, move_to):
    config = pinned()
    assert (config.revision, config.tokenizer_revision) == (COMMIT, COMMIT)
    assert files.served_digests(config.pins().values()) == []
    expected, progress = spec_of(config).initial(), []
    move_to("volunteer")
    for pin in config.pins().values():
        files.obtain(pin, lambda *report: progress.append(report))
    size = len(hub.files["model.safetensors"])
    assert ("model.safetensors", size, size) in progress
    assert np.array_equal(spec_of(config).initial(), expected)
    assert not hub.requested & {"pytorch_model.bin", "modeling.py"}


def test_other_bytes_from_a_mirror_are_refused(hub, move_to):
    config = pinned()
    hub.files["model.safetensors"] = hub.files["model.safetensors"][:-1] + b"!"
    move_to("volunteer")
    with pytest.raises(ConfigError, match="differ from the ones that the run pins"):
        files.obtain(config.pins()["weights"])


def test_an_unknown_model_is_named(hub):
    with pytest.raises(ConfigError, match="there is no model reef/other on the Hugging Face Hub"):
        pinned("reef/other")


def test_a_gated_model_says_how_to_get_access(hub):
    hub.is_gated = True
    with pytest.raises(ConfigError, match=r"is gated; accept its terms.*HF_TOKEN"):
        pinned()


def test_no_network_names_the_endpoint(hub):
    hub.shutdown()
    hub.server_close()
    with pytest.raises(
        NetworkError, match=r"cannot download the model reef/tiny from http://127\.0\.0\.1.*HF_ENDPOINT"
    ):
        pinned()


def test_mistakes_are_found_before_the_weights_are_downloaded(hub, tmp_path):
    with pytest.raises(ConfigError, match="longer than reef/tiny allows"):
        pinned(context=4096)
    hub.scale = shutil.disk_usage(tmp_path).total
    with pytest.raises(DiskFull, match="HF_HOME"):
        pinned()
    del hub.files["model.safetensors"]
    with pytest.raises(ConfigError, match="no weights in safetensors"):
        pinned()
    assert "model.safetensors" not in hub.requested
