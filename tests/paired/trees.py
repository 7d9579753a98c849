"""Joins the product of a commit with the simulator of the working tree, so that one simulator judges both sides."""

import io
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from blake3 import blake3

ROOT = Path(__file__).resolve().parents[2]
PRODUCT = ("src", "protocol", "node", "organiser", "bootstrap", "cli", "monitoring")
"""The folders of the product, now or in earlier commits."""
SIMULATOR = ("tests/sim", "tests/churn", "tests/simulated")
"""The folders whose own modules decide what a seed does and how it is scored."""
SUPPORT = (
    "tests/__init__.py",
    "tests/commands.py",
    "tests/support/__init__.py",
    "tests/support/patching.py",
    "tests/support/unsigned_manifest.py",
    "bench/support/__init__.py",
    "bench/support/options.py",
)
"""What the simulator imports besides."""

Files = dict[str, bytes | PurePosixPath]
"""By path, the content of a file or the target of a symbolic link."""


class CannotCompare(Exception):
    """The message names the cause and the fix."""


@dataclass(frozen=True)
class Tree:
    """Everything that runs the seeds of one side. ``commit`` is None for the working tree."""

    commit: str | None
    files: Files
    simulator: str
    """The digest of the simulator's files."""

    @property
    def digest(self) -> str:
        return _digest(self.files)

    def write(self, folder: Path) -> None:
        for name, content in self.files.items():
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if isinstance(content, bytes):
                path.write_bytes(content)
            else:
                path.symlink_to(content)


def tree_of(revision: str | None) -> Tree:
    """Return the tree of a git revision, or of the working tree if that is None."""
    commit = None if revision is None else _resolve(revision)
    product = _working_files(PRODUCT) if commit is None else _committed_files(commit)
    product = {name: content for name, content in product.items() if not _is_simulator(name)}
    simulator = {name: content for name, content in _working_files(SIMULATOR).items() if _is_simulator(name)}
    return Tree(commit, product | simulator | _working_files(SUPPORT), _digest(simulator))


def _is_simulator(name: str) -> bool:
    path = PurePosixPath(name)
    return str(path.parent) in SIMULATOR and not path.name.startswith(("test_", "conftest"))


def _digest(files: Files) -> str:
    return blake3(repr(sorted(files.items())).encode()).hexdigest()[:12]


def _resolve(revision: str) -> str:
    try:
        return _git("rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}").decode().strip()
    except CannotCompare as error:
        raise CannotCompare(
            f"{revision!r} is no commit, no file of results and no recorded baseline ({error})"
        ) from None


def _working_files(paths: tuple[str, ...]) -> Files:
    names = _git("ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *paths).decode().split("\0")
    files: Files = {}
    for name in filter(None, names):
        path = ROOT / name
        if path.is_symlink():
            files[name] = PurePosixPath(path.readlink())
        elif path.is_file():  # Git still lists a file that was deleted.
            files[name] = path.read_bytes()
    return files


def _committed_files(commit: str) -> Files:
    files: Files = {}
    folders = _git("ls-tree", "--name-only", commit, *PRODUCT).decode().split()  # Older commits have fewer.
    with tarfile.open(fileobj=io.BytesIO(_git("archive", commit, *folders))) as archive:
        for member in archive:
            if member.issym():
                files[member.name] = PurePosixPath(member.linkname)
            elif member.isfile():
                files[member.name] = archive.extractfile(member).read()
    return files


def _git(*arguments: str) -> bytes:
    try:
        done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)
    except OSError as error:
        raise CannotCompare(f"cannot run git: {error.strerror}; install it") from None
    if done.returncode:
        raise CannotCompare(f"git {arguments[0]}: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout
