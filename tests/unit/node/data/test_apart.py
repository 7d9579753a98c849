"""What a run writes, and the keys of its peers, are never a part of its training text."""

import os
import shlex
from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.node.data.apart import check_apart, outside
from atoll.node.data.text import holds, read
from atoll.protocol.base.errors import UsageError
from atoll.protocol.wire.identity import Ed25519Signer, load_or_create_identity

ADDRESS = f"atoll:{'ab' * 32}@/ip4/127.0.0.1/tcp/9/p2p/{Ed25519Signer.from_seed(bytes(32)).peer_id}"


@pytest.fixture
def texts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder of text, which is the current one."""
    folder = tmp_path / "texts"
    folder.mkdir()
    for number in range(24):
        (folder / f"{number}.txt").write_text("a reef around a lagoon " * 20 + str(number))
    monkeypatch.chdir(folder)
    for key in [key for key in os.environ if key.startswith("ATOLL_")]:
        monkeypatch.delenv(key)
    return folder


@pytest.mark.parametrize(
    "name", ["a.txt", "a/b.txt", ".a", "a/.b", ".a/b", "lost+found", "lost+found/a", "a/lost+found/b", "link", "away/a"]
)
def test_what_the_text_holds_is_what_is_read(texts: Path, tmp_path: Path, name: str) -> None:
    (tmp_path / "other").mkdir()
    (texts / "away").symlink_to(tmp_path / "other")
    (texts / "link").symlink_to(tmp_path / "other" / "file")
    path = texts / name
    path.parent.mkdir(parents=True, exist_ok=True)
    said = holds(Path("."), Path(name))
    path.write_text("some text")
    assert said == holds(texts, path) == (name in {file.name for file in read(texts)})


def test_the_example_is_a_place_that_is_free_and_outside(texts: Path, tmp_path: Path) -> None:
    assert outside(None, Path("run.toml")) == outside("a", Path("run.toml")) == Path("run.toml")
    assert outside(".", Path("run.toml")) == Path("../run.toml")
    assert outside(".", texts / "run.toml") == tmp_path / "run.toml"
    (tmp_path / "run.toml").write_text("")
    assert outside(".", Path("run.toml")) == Path("../texts-run.toml")
    assert outside("/", texts / "run.toml") == Path("/.run.toml")
    assert outside("0.txt", Path("0.txt")) == Path("new-0.txt")
    with pytest.raises(UsageError, match=r"0\.txt lies in the training text .*; move it, for example to \.\./0\.txt$"):
        check_apart(".", Path("0.txt"))
    for folder in (".", "state", "a/state"):
        with pytest.raises(UsageError, match="--state"):
            check_apart(texts, Path(folder), "--state", folder=True)
    check_apart(texts, Path(".state"), "--state", folder=True)


def test_a_run_on_the_current_folder_is_made_beside_it(texts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def refused(*arguments: str) -> list[str]:
        """What the message gives as an example."""
        before = set(texts.iterdir())
        assert run(list(arguments)) == 2
        assert set(texts.iterdir()) == before
        return shlex.split(capsys.readouterr().err.partition("for example ")[2])

    new = ["manifest", "new", "--data", "."]
    example = refused(*new)
    assert example == ["-o", "../run.toml"]
    assert run([*new, *example]) == 0
    advice = shlex.split(capsys.readouterr().out.partition("next: atoll ")[2])
    assert advice == ["manifest", "sign", "../run.toml", "--key", "../owner.key"]
    sign = advice[:-1]
    assert refused(*sign, "owner.key") == ["--key", "../owner.key"]
    assert run(advice) == 0
    assert run(["manifest", "check", "../run.toml"]) == 0
    assert "data here: the same" in capsys.readouterr().out

    Path("../run.toml").rename("run.toml")
    assert refused("manifest", "sign", "run.toml", "--key", "../owner.key") == ["to", "../run.toml"]
    Path("run.toml").rename("../run.toml")
    assert refused("swarm", "--data", ".") == refused("swarm", "-m", "../run.toml") == ["--out", "../runs"]
    assert refused("swarm", "--data", ".", "--out", "a/b") == ["--out", "../b"]
    assert refused("compare", "../run.toml") == ["--out", "../compare"]
    for command in ("node", "observe"):
        assert refused(command, ADDRESS, "--data", ".", "--state", "mine") == ["--state", "../mine"]


@pytest.mark.parametrize("binary", [False, True])
def test_a_private_key_is_never_pinned(texts: Path, capsys: pytest.CaptureFixture[str], binary: bool) -> None:
    """Neither one that would pass for text, nor one that has a zero byte and would be left out."""
    keys = (Ed25519Signer.from_seed(bytes([number] * 32)).marshal() for number in range(1, 256))
    (texts / "a").mkdir()
    (texts / "a" / "owner.key").write_bytes(next(key for key in keys if (b"\0" in key) == binary))
    assert run(["manifest", "new", "--data", ".", "-o", "../run.toml"]) == 5
    assert "a/owner.key is a private key" in capsys.readouterr().err
    assert not Path("../run.toml").exists()
    (texts / "a" / "owner.key").unlink()
    load_or_create_identity(texts / ".owner.key")
    assert run(["manifest", "new", "--data", ".", "-o", "../run.toml"]) == 0
