"""Spells the commands that a message recommends, for the way in which this copy of atoll was installed."""

from __future__ import annotations

import shlex
import shutil
import sys
from pathlib import Path

TESTED_TORCH = "2.13.0"
"""The release in constraints.txt. It has the builds ``cu126`` and ``cu130``, and from 2.15 on there is no ``cu126``."""
WHEELS = "https://download.pytorch.org/whl"
IN_IMAGE = Path("/usr/local/bin/atoll-entrypoint")


def pip_install(package: str, build: str = "") -> str:
    """Return the command that installs a package into atoll's environment, or a ``build`` of the tested torch."""
    index = f"{WHEELS}/{build}"
    if IN_IMAGE.exists() and build:
        settings = f"--build-arg TORCH_INDEX_URL={index} --build-arg CUDA={build}"
        return f"docker build -f docker/Dockerfile -t atoll:local {settings} ."
    if IN_IMAGE.exists():
        layer = f'FROM atoll:local\\nUSER 0\\nRUN pip install "{package}"\\nUSER 10001:10001\\n'
        return f"printf {shlex.quote(layer)} | docker build -t atoll:local -"
    # Without the suffix, pip would consider the installed build good enough.
    wanted = [f"{package}=={TESTED_TORCH}+{build}", "--index-url", index] if build else [package]
    return shlex.join([*_installer(), *wanted])


def how_to_update() -> str:
    """Return advice on updating atoll that keeps the installed build of torch, unlike ``pipx install --force``."""
    if IN_IMAGE.exists():
        return "build the image again from the organiser's URL, with the same --build-arg options"
    install = shlex.join(_installer())
    # pip skips a new commit with the same version number unless it is forced. The second command adds new dependencies.
    commands = f"{install} --force-reinstall --no-deps URL && {install} URL"
    return f"run `{commands}` with the URL from the run's install command, which keeps your build of PyTorch"


def _installer() -> list[str]:
    home = Path(sys.prefix)
    if (home / "pipx_metadata.json").exists():
        return ["pipx", "runpip", home.name, "install"]
    if (home / "pyvenv.cfg").exists() and b"\nuv = " in (home / "pyvenv.cfg").read_bytes():
        return ["uv", "pip", "install", "--python", sys.executable]
    return [sys.executable, "-m", "pip", "install"]


def hf(arguments: str) -> str:
    """Return a command of Hugging Face's ``hf`` in backticks. pipx and uv do not put that program on the PATH."""
    program = "hf"
    if not shutil.which(program):
        program = shlex.quote(str(Path(sys.executable).with_name(program)))
    return f"`{program} {arguments}`"
