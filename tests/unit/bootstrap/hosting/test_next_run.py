"""`atoll host --after`."""

import shutil
from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.bootstrap.hosting.folder import HostFolder
from atoll.protocol.base.state_folder import StateFolder, state_home
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.succession import Succession, read_succession
from tests.support.hosting import SMALL, corpus

from ....real.harness import small_manifest, text_folder

OWNER = Ed25519Signer.from_seed(b"\1" * 32)


@pytest.fixture(autouse=True)
def own_state_home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))


@pytest.fixture
def runs(host, tmp_path):
    """Host run ``a`` in the folder ``server``, and return the ids of the signed runs."""
    draft = small_manifest(text_folder(tmp_path / "text"))
    manifests = {name: draft.replace(name=name).sign(OWNER) for name in "abcd"}
    manifests["foreign"] = draft.sign(Ed25519Signer.generate())
    manifests["closed"] = draft.replace(access={"admit": "ticket"}).sign(OWNER)
    Path("listed-run").mkdir()
    members = [OWNER.peer_id, HostFolder(Path("listed-run")).peer_id()]
    manifests["listed"] = draft.replace(access={"admit": "list", "peers": members}).sign(OWNER)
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


@pytest.mark.slow
def test_the_next_runs_get_the_url_the_key_and_a_signed_order(host, runs):
    started = host("--after", "server", "--manifest", "b", state="two", is_first=False)
    assert started.code == 0, started.err
    assert {f"--listen=127.0.0.1:{host.port}", "--contact=me@example.org"} <= set(started.server.bootstrap)
    assert "Sailing" not in str(started.server.bootstrap)
    assert Path("two/notify").read_text() == Path("server/notify").read_text()
    assert host("--after", "two", "--manifest", "c", state="three", is_first=False).code == 0
    assert earlier_of("three") == (runs["a"], runs["b"])
    assert "never go back" in host("--after", "three", "--manifest", "a", state="four", is_first=False).errors[0]


def start(host, name, after, state):
    done = host("--after", after, "--manifest", name, state=state, is_first=False)
    assert done.code == 0, done.err
    return done.out + done.err


def forget_logs():
    """Leave the folders as 0.10.0 wrote them."""
    for log in Path().rglob("successions"):
        log.unlink()


@pytest.mark.slow
@pytest.mark.parametrize("wrong_run", ["kept", "deleted", "from 0.10.0", "from another home"])
def test_a_corrected_run_also_replaces_the_wrong_one(host, runs, wrong_run):
    folder = "far/away" if wrong_run == "from another home" else "two"
    start(host, "b", "server", folder)
    assert "another folder" in host("--after", "server", "--manifest", "c", state=folder, is_first=False).errors[0]
    if wrong_run == "deleted":
        shutil.rmtree(folder)
    elif wrong_run == "from 0.10.0":
        forget_logs()
    elif wrong_run == "from another home":
        shutil.rmtree(state_home())
    said = start(host, "c", "server", "three")
    assert earlier_of("three") == (runs["b"], runs["a"])
    assert f"from run {runs['b'].hex()[:12]} and run {runs['a'].hex()[:12]} to this one" in said


def test_the_refusal_of_a_changed_next_run_says_how_nodes_follow(host, runs):
    start(host, "b", "server", "two")
    assert "only if you give --after" in host("--manifest", "c", state="two", is_first=False).errors[0]
    assert "--after" not in host("--manifest", "c", state="server", is_first=False).errors[0]


@pytest.mark.slow
@pytest.mark.parametrize(("third_after", "fourth_after"), [("far/b/b", "server"), ("server", "far/b/b")])
def test_any_earlier_folder_leads_on_from_all_runs(host, runs, third_after, fourth_after):
    start(host, "b", "server", "far/b/b")
    start(host, "c", third_after, "far/c/c")
    start(host, "d", fourth_after, "far/d/d")
    assert set(earlier_of("far/d/d")) == {runs[name] for name in "abc"}


def test_a_replaced_run_is_never_signed_as_the_next_again(host, runs):
    start(host, "b", "server", "server-2")
    start(host, "c", "server", "server-3")
    said = start(host, "b", "server", "server-2")
    assert ("do not come back" in said, "goes on" in said, earlier_of("server-2")) == (True, False, (runs["a"],))
    assert "never go back" in host("--after", "server", "--manifest", "b", state="four", is_first=False).errors[0]
    assert run(["host", "--after", "server", "--manifest", "c"]) == 0  # It resumes the run in server-3.


def test_resuming_a_corrected_run_of_0_10_0_fetches_the_nodes_that_stayed_behind(host, runs):
    start(host, "b", "server", "two")
    start(host, "c", "server", "three")
    forget_logs()
    Path("three/succession").write_text(Succession.sign(runs["c"], [runs["a"]], OWNER).to_text())
    Path("owner.key").rename("away.key")
    assert f"run {runs['b'].hex()[:12]} stay there" in start(host, "c", "server", "three")
    Path("away.key").rename("owner.key")
    assert host("--after", "server", "--key", "owner.key", state="three", is_first=False).code == 0
    assert earlier_of("three") == (runs["b"], runs["a"])


def test_unrelated_and_forged_successions_beside_the_folder_do_not_count(host, runs):
    forged = Succession.sign(runs["c"], [runs["a"]], Ed25519Signer.generate())
    for name, succession in ("forged", forged), ("unrelated", Succession.sign(runs["d"], [runs["c"]], OWNER)):
        Path(f"{name}-run").mkdir()
        Path(f"{name}-run/succession").write_text(succession.to_text())
    Path("server/successions").write_bytes(b"atoll-succession:\xff")
    start(host, "b", "server", "two")
    assert earlier_of("two") == (runs["a"],)


@pytest.mark.slow_after(2)
@pytest.mark.parametrize(
    ("words", "instead"),
    [(["listed"], "access list"), (["closed"], "new invitation"), (["b", "--http", "127.0.0.2:0"], "only the URL")],
)
def test_it_does_not_say_that_nodes_go_on_if_they_cannot(host, runs, words, instead):
    done = host("--after", "server", "--manifest", *words, state="listed-run", is_first=False)
    assert (instead in done.out + done.err, "goes on" in done.out + done.err) == (True, False), done.err


@pytest.mark.slow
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
        (["--after", "server", "--manifest", "foreign"], "two", "another key"),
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

    for file in (tmp_path / "corpus").iterdir():
        file.write_text(file.read_text() + " corrected")
    run(["host", "--after", "host", *plan])
    advice = [line for line in "".join(capsys.readouterr()).splitlines() if "--state=" in line and "host-3" in line]
    assert advice
    assert all("--after=" in line and "host-2" in line for line in advice)
