"""Models from the Hub, against a local server that imitates its API for model repositories."""

import gc
import os
import shutil
import socketserver
import threading
import time

import numpy as np
import pytest
from huggingface_hub import close_session, constants

from atoll.node.hub.access import download_files, list_files, read_range
from atoll.node.models import files
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.organiser.drafts.model_pins import pin_model
from atoll.protocol.base.errors import ConfigError, DiskFull, NetworkError

from .model_hub import COMMIT, NAME, Handler, hub, move_to  # noqa: F401


def pinned(name=NAME, **table):
    return read_model_table(pin_model({"source": "hf", "name": name} | table))


@pytest.mark.slow
def test_a_node_downloads_the_pinned_revision_and_nothing_else(hub, move_to):  # noqa: F811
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


@pytest.mark.slow
def test_other_bytes_from_a_mirror_are_refused(hub, move_to):  # noqa: F811
    config = pinned()
    hub.files["model.safetensors"] = hub.files["model.safetensors"][:-1] + b"!"
    move_to("volunteer")
    with pytest.raises(ConfigError, match="differ from the ones that the run pins"):
        files.obtain(config.pins()["weights"])


def test_further_templates_are_pinned_and_a_stored_run_goes_on_without_them(hub, move_to):  # noqa: F811
    stored = pinned()
    further = {"chat_template.json": b'{"chat_template": "a"}', "additional_chat_templates/tool_use.jinja": b"b"}
    hub.files |= further
    new = pinned()
    move_to("volunteer")
    for config, expected in ((stored, set()), (new, set(further))):
        assert further.keys() & files.names_in(files.folder_of(config.pins()["tokenizer"])) == expected


def test_an_unknown_model_is_named(hub):  # noqa: F811
    with pytest.raises(ConfigError, match="there is no model reef/other on the Hugging Face Hub"):
        pinned("reef/other")


def test_a_gated_model_says_how_to_get_access(hub):  # noqa: F811
    hub.is_gated = True
    with pytest.raises(ConfigError, match=r"is gated; accept its terms.*HF_TOKEN"):
        pinned()


def test_no_network_names_the_endpoint(hub):  # noqa: F811
    hub.shutdown()
    hub.server_close()
    with pytest.raises(
        NetworkError, match=r"cannot download the model reef/tiny from http://127\.0\.0\.1.*HF_ENDPOINT"
    ):
        pinned()


def test_mistakes_are_found_before_the_weights_are_downloaded(hub, tmp_path):  # noqa: F811
    with pytest.raises(ConfigError, match="longer than reef/tiny allows"):
        pinned(context=4096)
    hub.scale = shutil.disk_usage(tmp_path).total
    with pytest.raises(DiskFull, match="HF_HOME"):
        pinned()
    del hub.files["model.safetensors"]
    with pytest.raises(ConfigError, match="no weights in safetensors"):
        pinned()
    assert "model.safetensors" not in hub.requested


def test_a_busy_hub_is_asked_again_with_backoff(hub, monkeypatch):  # noqa: F811
    waits, data, weights = [], bytearray(), hub.files["model.safetensors"]
    monkeypatch.setattr(time, "sleep", waits.append)
    hub.faults = [429, 500, 503]
    assert list_files(NAME).revision == COMMIT
    assert len(waits) == 3
    assert 1 <= waits[0] < waits[1] < waits[2]
    hub.faults = [502]
    assert download_files(NAME, COMMIT, {"config.json": 0})["config.json"].read_bytes() == hub.files["config.json"]
    monkeypatch.setattr(constants, "DOWNLOAD_CHUNK_SIZE", 1000)
    hub.cuts, hub.faults = [True], [503, None, 503]  # The second 503 answers the request for the rest.
    read_range(NAME, COMMIT, "model.safetensors", range(5, len(weights)), data.extend)
    assert (data, hub.faults) == (weights[5:], [])
    hub.faults = [503] * 100
    with pytest.raises(NetworkError, match="HTTP 503"):
        list_files(NAME)
    hub.faults = [403, 403]
    with pytest.raises(NetworkError, match="HTTP 403"):
        list_files(NAME)
    assert hub.faults == [403]


@pytest.mark.parametrize(("status", "is_obeyed"), [(429, True), (503, False)])
def test_a_rate_limit_is_awaited_for_as_long_as_the_hub_says(hub, monkeypatch, status, is_obeyed):  # noqa: F811
    waits = []
    monkeypatch.setattr(time, "sleep", waits.append)
    hub.faults, hub.fault_headers = [status], {"RateLimit": '"api";r=0;t=280'}
    assert list_files(NAME).revision == COMMIT
    assert (waits == [281]) == is_obeyed


def test_retries_outlast_a_rate_window_of_unknown_length(hub, monkeypatch):  # noqa: F811
    waits = []
    monkeypatch.setattr(time, "sleep", waits.append)
    hub.faults = [429] * 100
    with pytest.raises(NetworkError, match=r"HTTP 429.*HF_TOKEN"):
        list_files(NAME)
    assert sum(waits) > 300


class Socks(socketserver.BaseRequestHandler):
    """A SOCKS5 proxy that answers each connection as the mock Hub."""

    def handle(self):
        self.request.recv(64)
        self.request.sendall(self.server.greeting)
        if self.request.recv(512):
            self.server.connections += 1
            self.request.sendall(bytes([5, 0, 0, 1, 127, 0, 0, 1, 0, 0]))
            Handler(self.request, self.client_address, self.server.hub)


@pytest.fixture
def proxy(hub, monkeypatch):  # noqa: F811
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Socks) as server:
        server.daemon_threads = True  # The client leaves a connection open if the greeting is wrong.
        server.hub, server.connections, server.greeting = hub, 0, bytes([5, 0])
        server.place = f"ann:secret@127.0.0.1:{server.server_address[1]}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        close_session()
        yield server
        close_session()
        server.shutdown()


@pytest.mark.parametrize("scheme", ["socks", "socks5", "socks5h"])
def test_the_hub_is_reached_through_a_socks_proxy(proxy, monkeypatch, scheme):
    monkeypatch.setenv("ALL_PROXY", f"{scheme}://{proxy.place.partition('@')[2]}")
    assert list_files(NAME).revision == COMMIT
    assert proxy.connections == 1


@pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning")  # httpcore2 leaves it open.
@pytest.mark.parametrize(("scheme", "said"), [("socks4", "unsupported kind"), ("socks5", "does not speak SOCKS5")])
def test_an_unusable_proxy_is_named_without_its_password(proxy, monkeypatch, scheme, said):
    proxy.greeting = b"HTTP/1.1 400 Bad Request"
    monkeypatch.setenv("ALL_PROXY", f"{scheme}://{proxy.place}")
    with pytest.raises(NetworkError, match=f"ALL_PROXY.*{said}") as caught:
        list_files(NAME)
    assert "secret" not in str(caught.value)
    del caught
    gc.collect()
