"""Adds packages to this copy of atoll, and spells the commands that a message recommends for its installation."""

import importlib.util
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from .protocol.base.errors import ResourceError, UsageError

TESTED_TORCH = "2.16.0"
"""The release in constraints.txt."""
WHEELS = "https://download.pytorch.org/whl"
IN_IMAGE = Path("/usr/local/bin/atoll-entrypoint")


def pip_install(package: str, build: str = "") -> str:
    """Return the command that installs a package into atoll's environment, or a ``build`` of the tested torch.

    ``package`` may name several, separated by spaces.
    """
    index = f"{WHEELS}/{build}"
    if IN_IMAGE.exists() and build:
        settings = f"--build-arg TORCH_INDEX_URL={index} --build-arg CUDA={build}"
        return f"docker build -f docker/Dockerfile -t atoll:local {settings} ."
    if IN_IMAGE.exists():
        quoted = " ".join(f'"{name}"' for name in package.split())
        layer = f"FROM atoll:local\\nUSER 0\\nRUN PIP_NO_CACHE_DIR=1 atoll env install {quoted}\\nUSER 10001:10001\\n"
        return f"printf {shlex.quote(layer)} | docker build -t atoll:local -"
    if build:
        # Without the suffix, pip would consider the installed build good enough.
        return shlex.join([*_installer(), f"{package}=={TESTED_TORCH}+{build}", "--index-url", index])
    return shlex.join([*_atoll(), "env", "install", *package.split()])


def how_to_update() -> str:
    """Return advice on updating atoll that keeps a special build of torch, unlike ``pipx install --force``."""
    if IN_IMAGE.exists():
        return (
            "pull the image of a newer release and tag it atoll:local, or build it from the organiser's copy of atoll "
            "with the same --build-arg options"
        )
    install = shlex.join(_installer())
    # If a new atoll is tested with another release of torch, `tested` installs the default build of that.
    extra = "tested" if _installed().get("torch") == TESTED_TORCH else "tested-except-torch"
    # pip skips a new commit with the same version number unless it is forced. The second command sets the dependencies.
    commands = f"{install} --force-reinstall --no-deps URL && {install} 'atoll[{extra}] @ URL'"
    source = "the URL from the run's install command, or file:///PATH/atoll.zip"
    return f"run `{commands}` with {source}. This keeps your build of PyTorch"


def hf(arguments: str) -> str:
    """Return a command of Hugging Face's ``hf`` in backticks. pipx and uv do not put that program on the PATH."""
    words = ["hf"] if shutil.which("hf") else [*_atoll(), "env", "run", "hf"]
    return f"`{shlex.join(words)} {arguments}`"


def own_program(name: str) -> str | None:
    """Return the path of a program that is installed beside atoll, such as ``python`` or ``torchrun``."""
    return shutil.which(name, path=sysconfig.get_path("scripts"))


def with_own_programs(environment: Mapping[str, str]) -> dict[str, str]:
    """Return these variables with a PATH on which the programs beside atoll come first."""
    path = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path(environment)])
    return {**environment, "PATH": path}


def add_packages(packages: Sequence[str]) -> None:
    """Install packages into this environment. An installed one changes only if it is named with another version.

    This uses constraints instead of an extra of atoll. pip ignores the pins of an installed extra, and to resolve a
    conflict it would look for a stranger's ``atoll`` in the index.

    Raises:
        UsageError: One of them is not a requirement.
        ResourceError: There is no installer, or it has failed.
    """
    held = held_versions(packages)
    if importlib.util.find_spec("pip") is not None:
        installer = [sys.executable, "-P", "-m", "pip", "install"]
    else:
        installer = _installer()
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", prefix="atoll-", suffix=".txt") as constraints:
        constraints.writelines(f"{name}=={version}\n" for name, version in held.items())
        constraints.flush()
        try:
            done = subprocess.run([*installer, "-c", constraints.name, *packages], check=False)
        except OSError as error:
            raise ResourceError(f"cannot start {installer[0]} ({error.strerror}); put it on the PATH") from None
    if done.returncode != 0:
        raise ResourceError(
            "the installation failed, for the reason above. If it needs another version of a package, name that "
            f"package and version too. `{shlex.join([*_installer(), *packages])}` may change any version instead"
        )


def held_versions(packages: Sequence[str]) -> dict[str, str]:
    """Return the version that each package must have after ``packages`` are added: the installed or the locked one."""
    from importlib import resources

    from packaging.requirements import InvalidRequirement, Requirement
    from packaging.utils import canonicalize_name

    lines = resources.files("atoll").joinpath("constraints.txt").read_text("utf-8").splitlines()
    pins = [Requirement(line) for line in lines if line and not line.startswith("#")]
    held = {pin.name: str(pin.specifier).removeprefix("==") for pin in pins if not pin.marker or pin.marker.evaluate()}
    held |= _installed()
    for text in packages:
        try:
            wanted = Requirement(text)
        except InvalidRequirement:
            raise UsageError(f"{text[:80]!r} is not a package; write it like wandb or 'timm>=1.0'") from None
        name = canonicalize_name(wanted.name)
        if name == "atoll":  # atoll is on no package index, so this name could bring a stranger's package.
            raise UsageError(f"name the further packages instead of atoll. To update, {how_to_update()}")
        if name in held and (wanted.url or not wanted.specifier.contains(held[name], prereleases=True)):
            del held[name]
        if name == "lm-eval":  # One of its dependencies refuses chardet 7, and atoll also works with 6.
            held.pop("chardet", None)
    return held


def _installed() -> dict[str, str]:
    """Return the versions of the installed packages, by their normalised names."""
    from importlib import metadata

    from packaging.utils import canonicalize_name

    found = reversed(list(metadata.distributions()))  # The first one on the import path counts.
    # An interrupted installation leaves a folder without metadata.
    return {canonicalize_name(each.name): each.version for each in found if each.read_text("METADATA")}


def _installer() -> list[str]:
    home = Path(sys.prefix)
    if (home / "pipx_metadata.json").exists():
        return ["pipx", "runpip", home.name, "install"]
    if (home / "pyvenv.cfg").exists() and b"\nuv = " in (home / "pyvenv.cfg").read_bytes():
        return ["uv", "pip", "install", "--python", sys.executable]
    return [sys.executable, "-m", "pip", "install"]


def _atoll() -> list[str]:
    """Return the words that start this copy of atoll from a shell, which may find another one or none."""
    own = Path(sys.executable).with_name("atoll")
    if not own.exists():
        return [sys.executable, "-m", "atoll"]
    found = shutil.which("atoll")
    return ["atoll"] if found and own.samefile(found) else [str(own)]
