"""How ``atoll host`` sets up its notifications, its pause on divergence and its uploads."""

import json
import os
import sys
import time
from pathlib import Path

import pytest

from atoll.__main__ import _without_secrets
from atoll.bootstrap.monitor.publication import read_publication
from atoll.bootstrap.peer.archive import ArchiveOptions, permission_expiry
from atoll.cli.commands import host_steps
from atoll.protocol.archive.stated_license import StatedLicense, stored_license
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import load_identity
from tests.support.hosting import SMALL
from tests.support.mock_hub_uploads import TOKEN, logged_in
from tests.support.receiver import SECRET, receiver

NEW = *SMALL, "--data", "private"


@pytest.fixture
def hub(monkeypatch, tmp_path):
    with logged_in(monkeypatch, tmp_path) as server:
        yield server


@pytest.mark.slow
def test_a_url_is_kept_in_one_private_file_and_can_be_tested_and_removed(host, monkeypatch):
    restarts = []
    monkeypatch.setattr(host_steps.os, "execv", lambda *words: restarts.append(words))
    with receiver() as hook:
        first = host(*NEW, "--notify", hook.url)
        assert f"--notify=@{Path('server/notify').absolute()}" in first.server.bootstrap
        assert SECRET not in f"{first}{restarts}"
        holders = [
            file for file in Path("server").rglob("*") if file.is_file() and SECRET.encode() in file.read_bytes()
        ]
        assert [(file.name, file.stat().st_mode & 0o777) for file in holders] == [("notify", 0o600)]
        assert host(is_first=False).server.bootstrap == first.server.bootstrap
        assert hook.messages == []

        tested = host("--notify-test", is_first=False)
        assert (tested.code, tested.server, len(hook.messages)) == (0, None, 1)
        hook.statuses = [403]
        refused = host("--notify-test", "--notify", hook.url, state="none", is_first=False)
        assert (refused.code, "HTTP 403" in refused.errors[0], SECRET in refused.err) == (4, True, False)

    assert host("--notify", f"wrong://{SECRET}", is_first=False).code == 2
    assert host("--notify", "off", "--relay-rate", "fast", is_first=False).code == 2
    Path("server").rename("moved")
    assert f"--notify=@{Path('moved/notify').absolute()}" in host(state="moved", is_first=False).server.bootstrap
    Path("moved").rename("server")
    assert "--notify" not in str(host("--notify", "off", is_first=False).server.bootstrap)
    assert "notifies nobody" in host("--notify-test", is_first=False).errors[0]


def test_a_crash_report_leaves_out_the_url(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["atoll", "host", f"--notify=a://{SECRET}", "--notify-test", f"b://{SECRET}"])
    assert _without_secrets(" ".join(sys.argv)) == "atoll host --notify=URL --notify-test URL"


@pytest.mark.slow
def test_a_new_run_pauses_on_divergence_until_the_owner_says_otherwise(host):
    def pauses(*words):
        return json.loads(host("--json", *words).out)["pauses_on_divergence"]

    assert pauses(*NEW)
    folder = Path("server")
    manifest, identity = Manifest.load(folder / "run.toml"), load_identity(folder / "identity.key")
    expiry = permission_expiry(folder, ArchiveOptions(1, 1), manifest, identity)
    assert expiry.time == pytest.approx(time.time() + 365 * 86400, abs=600)
    assert expiry.command.endswith(f"--to {identity.peer_id} -o delegation --pause-on-divergence")
    assert [pauses(), pauses("--no-pause-on-divergence"), pauses()] == [True, False, False]
    (folder / "owner.key").unlink()
    assert "only the organiser" in host("--pause-on-divergence").errors[0]


def test_a_missing_token_is_found_before_the_run_is_made(host, hub, monkeypatch):
    monkeypatch.delenv("HF_TOKEN")
    refused = host(*NEW, "--publish", "reef/tide")
    assert (refused.code, "--publish needs a Hugging Face account" in refused.errors[0]) == (2, True)
    assert not Path("server/run.toml").exists()


@pytest.mark.slow
def test_an_open_run_publishes_privately_and_its_service_keeps_the_token(host, hub, monkeypatch):
    hub.models["reef/public"] = {}
    assert "is public" in host(*NEW, "--admit", "open", "--publish", "reef/public").errors[0]
    assert "may not write" in host("--publish", "others/tide").errors[0]
    assert "needs the observer" in host("--publish", "reef/tide", "--no-observer").errors[0]
    monkeypatch.delenv("HF_TOKEN")
    Path("token").write_text(TOKEN)  # As a login leaves it.
    assert host("--publish", "reef/tide", "--service", "compose").code == 0
    assert (hub.private, TOKEN in Path("server/private.yaml").read_text()) == ({"reef/tide"}, True)
    assert "HF_TOKEN" not in os.environ

    del hub.models["reef/tide"]  # A restart does not ask the Hub.
    assert ("--publish=reef/tide" in host().server.observer, hub.models.get("reef/tide")) == (True, None)
    Path("token").unlink()
    assert "uploads nothing" in host().err
    expected = read_publication(Path("server"))
    assert (expected.error, expected.is_private) == ("the server has no Hugging Face token", True)
    assert host("--service", "compose").code == 2
    assert TOKEN in Path("server/private.yaml").read_text()
    assert host("--publish", "off").server.observer is None


@pytest.mark.slow
@pytest.mark.parametrize("again", [[], ["--publish", "reef/tide"]])
def test_a_server_whose_uploads_were_public_unasked_starts_and_names_the_flag(host, hub, again):
    assert host(*NEW, "--admit", "open", "--publish", "reef/tide", "--publish-public").code == 0
    assert not hub.private
    settings = json.loads(Path("server/host.json").read_text())
    del settings["options"]["publish_private"]  # As 0.11.0 has left it.
    Path("server/host.json").write_text(json.dumps(settings))

    resumed = host(*again)
    assert (resumed.code, "--publish-public" in resumed.err) == (0, True)
    assert "--publish-public" not in resumed.server.observer
    assert "is public" not in host("--publish-public").err
    assert "--publish-public" in host().server.observer


@pytest.mark.slow
def test_no_service_freezes_a_login_and_a_server_warns_of_a_frozen_one(host, hub, monkeypatch):
    Path("token").write_text(TOKEN)
    Path("stored_tokens").write_text(f"[ann]\nhf_token = {TOKEN}\nexpires_at = 9999999999\n")
    assert "HF_TOKEN expires" in host(*NEW, "--publish", "reef/tide").err
    monkeypatch.delenv("HF_TOKEN")
    for kind, public, private in [("systemd", "*.service", "*.env"), ("compose", "compose.yaml", "private.yaml")]:
        assert host("--service", kind).code == 0
        assert os.path.abspath("token") in next(Path("server").glob(public)).read_text()
        assert TOKEN not in next(Path("server").glob(private)).read_text()


@pytest.mark.slow
def test_a_server_states_its_licence_without_publishing(host):
    assert host(*NEW, "--license", "MIT").code == 0
    Path("server/stated-license.json").unlink()  # Older servers have the licence only among their options.
    assert host().code == 0
    assert stored_license([Path("server")]) == StatedLicense("mit")
    Path("TERMS.txt").write_text("Be kind.")
    assert host("--license", "TERMS.txt").code == 0
    assert stored_license([Path("server")]) == StatedLicense(text="Be kind.")
