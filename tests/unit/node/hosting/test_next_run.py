"""`atoll host --after`."""

from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.protocol.base.state_folder import StateFolder
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.succession import read_succession
from tests.support.hosting import SMALL, corpus

from ....real.harness import small_manifest, text_folder

OWNER = Ed25519Signer.from_seed(b"\1" * 32)


@pytest.fixture
def runs(host, tmp_path):
    """Host run ``a`` in the folder ``server``, and return the ids of three signed runs."""
    draft = small_manifest(text_folder(tmp_path / "text"), access={"steerable": True})
    manifests = {name: draft.replace(name=name).sign(OWNER) for name in "abc"}
    manifests["foreign"] = draft.sign(Ed25519Signer.generate())
    manifests["closed"] = draft.replace(access={"admit": "ticket"}).sign(OWNER)
    for name, manifest in manifests.items():
        Path(name).write_text(manifest.to_toml())
    for name, signer in ("owner.key", OWNER), ("other.key", Ed25519Signer.generate()):
        Path(name).touch(0o600)
        Path(name).write_bytes(signer.marshal())
    words = "--contact", "me@example.org", "--description", "Sailing", "--notify", "http://127.0.0.1:9/hook"
    assert host("--manifest", "a", "--key", "owner.key", *words).code == 0
    return {name: manifest.run_id for name, manifest in manifests.items()}


def earlier_of(folder):
    manifest = Manifest.load(Path(folder, "run.toml"))
    return read_succession(Path(folder), manifest.run_id, manifest.owner).earlier


def test_the_next_runs_get_the_url_the_key_and_a_signed_order(host, runs):
    started = host("--after", "server", "--manifest", "b", state="two", is_first=False)
    assert started.code == 0, started.err
    assert {f"--listen=127.0.0.1:{host.port}", "--contact=me@example.org"} <= set(started.server.bootstrap)
    assert "Sailing" not in str(started.server.bootstrap)
    assert Path("two/notify").read_text() == Path("server/notify").read_text()
    assert host("--after", "two", "--manifest", "c", state="three", is_first=False).code == 0
    assert earlier_of("three") == (runs["a"], runs["b"])
    assert "never go back" in host("--after", "three", "--manifest", "a", state="four", is_first=False).errors[0]


def test_it_mends_a_run_that_was_started_without_it_and_then_needs_no_key(host, runs):
    assert host("--manifest", "b", state="two").code == 0
    assert host("--after", "server", state="two", is_first=False).code == 0
    Path("owner.key").unlink()
    assert host("--after", "server", state="two", is_first=False).code == 0
    assert earlier_of("two") == (runs["a"],)


@pytest.mark.parametrize(
    ("words", "state", "error"),
    [
        (["--after", "text", "--manifest", "b"], "two", "holds no such run"),
        (["--after", "a", "--manifest", "b"], "two", "holds no such run"),
        (["--after", "server", "--manifest", "b"], "server", "a folder of its own"),
        (["--after", "server", "--manifest", "foreign"], "two", "another owner"),
        (["--after", "server", "--manifest", "b", "--key", "other.key"], "two", "use that key"),
    ],
)
def test_mistakes_are_refused_before_anything_is_written(host, runs, words, state, error):
    done = host(*words, state=state, is_first=False)
    assert (done.code, error in done.errors[0], Path("two").exists()) == (2, True, False)


def test_it_needs_a_stopped_server_the_key_and_a_word_on_who_may_join(host, runs):
    with StateFolder(Path("server")):
        assert "stop it" in host("--after", "server", "--manifest", "b", state="two").errors[0]
    assert host("--after", "server", "--manifest", "closed", state="two").code == 0
    assert "had --admit ticket" in host("--after", "two", "--preset", "demo", state="three").errors[0]
    Path("owner.key").unlink()
    assert "give it with --key" in host("--after", "server", "--manifest", "b", state="three").errors[0]


@pytest.mark.slow
def test_the_same_options_give_a_new_run_in_the_next_folder(host, tmp_path, capsys):
    plan = [*SMALL, "--no-audit", "--no-observer", "--data", corpus(tmp_path / "corpus")]
    assert host(*plan, state="host").code == 0
    for _ in range(2):  # The second call resumes that run.
        assert run(["host", "--after", "host", *plan]) == 0, capsys.readouterr().err
    first, second = (Manifest.load(Path(name, "run.toml")) for name in ("host", "host-2"))
    assert (second.owner, second.name, earlier_of("host-2")) == (first.owner, "demo-2", (first.run_id,))
    assert not Path("host-3").exists()
