"""The recommended commands suit the way in which atoll was installed."""

import re
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

from atoll import installation
from atoll.installation import TESTED_TORCH, hf, how_to_update, pip_install

ROOT = Path(__file__).parents[4]


@pytest.fixture
def home(tmp_path, monkeypatch):
    (home := tmp_path / "atoll").mkdir()
    monkeypatch.setattr(installation, "sys", SimpleNamespace(prefix=str(home), executable="/my env/bin/python"))
    monkeypatch.setattr(installation, "IN_IMAGE", home / "entrypoint")
    return home


@pytest.mark.parametrize(
    ("file", "text", "start"),
    [
        ("pyvenv.cfg", "home = /usr/bin\n", "'/my env/bin/python' -m pip install"),
        ("pyvenv.cfg", "home = /usr/bin\nuv = 0.9\n", "uv pip install --python '/my env/bin/python'"),
        ("pipx_metadata.json", "{}", "pipx runpip atoll install"),
    ],
)
def test_torch_goes_into_the_environment_of_atoll(home, file, text, start):
    (home / file).write_text(text)
    assert pip_install("torch", "rocm10.0").startswith(f"{start} torch=={TESTED_TORCH}+rocm10.0 --index-url https://")


def test_an_image_is_built_again(home):
    (home / "entrypoint").touch()
    assert "--build-arg CUDA=rocm10.0" in pip_install("torch", "rocm10.0")
    assert 'atoll env install "a>=1" "b"' in pip_install("a>=1 b")


def test_the_guide_gives_a_released_image_the_name_that_messages_use(home):
    (home / "entrypoint").touch()
    name = re.search(r"FROM ([\w:]+)", pip_install("wandb"))[1]
    guide = (ROOT / "docs/volunteer.md").read_text()
    assert re.search(rf"docker tag ghcr\.io/\S+ {name}\n +docker run .* {name} node", guide)
    assert f"pull the image of a newer release and tag it {name}" in how_to_update()


def test_a_command_starts_this_copy_of_atoll(home, monkeypatch):
    monkeypatch.setenv("PATH", str(home))
    assert pip_install("a>=1 b") == "'/my env/bin/python' -m atoll env install 'a>=1' b"
    own = home.with_name("bin") / "atoll"
    own.parent.mkdir()
    own.touch(0o700)
    installation.sys.executable = str(own.with_name("python"))
    (home / "atoll").touch(0o700)
    assert pip_install("a") == f"{own} env install a", "the shell would find another copy"
    (home / "atoll").unlink()
    (home / "atoll").symlink_to(own)
    assert pip_install("a") == "atoll env install a"
    assert hf("auth login") == "`atoll env run hf auth login`"
    (home / "hf").touch(0o700)
    assert hf("auth login") == "`hf auth login`"


def test_all_places_name_the_same_tested_torch():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    pinned = re.findall(r"^torch==.*", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    assert pinned == [f"torch=={TESTED_TORCH}"]
    assert pinned[0] in extras["tested"]


def test_an_update_forces_only_atoll_itself_and_keeps_a_special_torch(home, monkeypatch):
    (home / "pipx_metadata.json").write_text("{}")
    monkeypatch.setattr(installation, "_installed", lambda: {"torch": f"{TESTED_TORCH}+rocm10.0"})
    commands = how_to_update().split("`")[1].split(" && ")
    assert commands == [
        "pipx runpip atoll install --force-reinstall --no-deps URL",
        "pipx runpip atoll install 'atoll[tested-except-torch] @ URL'",
    ]
    guide = (ROOT / "docs/volunteer.md").read_text()
    with_uv = 'uv pip install --python "$(uv tool dir)/atoll"'
    assert all(command.replace("pipx runpip atoll install", with_uv) in guide for command in commands)
    monkeypatch.setattr(installation, "_installed", lambda: {"torch": TESTED_TORCH})
    assert "'atoll[tested] @ URL'" in how_to_update()
    (home / "entrypoint").touch()
    assert "same --build-arg" in how_to_update()


@pytest.mark.slow
def test_a_command_that_meets_a_newer_protocol_says_how_to_update(home, capsys):
    from atoll.__main__ import run

    (home / "run.toml").write_text("protocol = 99\n")
    assert run(["manifest", "show", str(home / "run.toml")]) == 8
    assert how_to_update() in capsys.readouterr().err
