"""Texts of unlike kinds for the benchmarks. They come from Debian's packages, from this environment, or are generated.

Each kind is written once into a folder of its own. The manuals need ``apt-get`` and ``dpkg-deb``, but not root.
"""

import gzip
import importlib.metadata
import itertools
import json
import random
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from pathlib import Path

MB = 1_000_000
HOME = Path(tempfile.gettempdir()) / "atoll-corpora"
FILE_BYTES = MB // 2
"""Short sources are joined to files of this size, so that a run lists hundreds of files and not thousands."""

Texts = Iterator[str]


def folder_of(kind: str) -> Path:
    """Return the folder with one of :data:`KINDS`, and write it if it is missing."""
    folder = HOME / kind
    if not folder.exists():
        HOME.mkdir(exist_ok=True)
        unfinished = Path(tempfile.mkdtemp(dir=HOME))
        KINDS[kind](unfinished)
        try:
            unfinished.rename(folder)
        except OSError:  # Another process has been faster.
            shutil.rmtree(unfinished)
    return folder


def _up_to(size: int, texts: Iterable[str]) -> Texts:
    for text in texts:
        yield text
        size -= len(text.encode())
        if size <= 0:
            return


def _write_joined(folder: Path, suffix: str, size: int, texts: Iterable[str]) -> None:
    remaining = _up_to(size, texts)
    for number in itertools.count():
        text = "".join(_up_to(FILE_BYTES, remaining))
        if not text:
            return
        (folder / f"{number:03}{suffix}").write_text(text, "utf-8")


def _write_one(file: Path, size: int, lines: Iterable[str]) -> None:
    with file.open("w", encoding="utf-8") as stream:
        stream.writelines(_up_to(size, lines))


def _read(files: Iterable[Path]) -> Texts:
    for file in sorted(files):
        if not file.is_symlink():
            content = file.read_bytes()
            yield (gzip.decompress(content) if file.suffix in (".gz", ".dz") else content).decode("utf-8", "ignore")


def _debian(pattern: str, *packages: str) -> Texts:
    with tempfile.TemporaryDirectory() as name:
        subprocess.run(["apt-get", "download", "-qq", *packages], cwd=name, check=True, stderr=subprocess.DEVNULL)
        for archive in Path(name).glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", archive, name], check=True)
        yield from _read(Path(name).rglob(pattern))


def _torch(pattern: str) -> Texts:
    return _read(Path(str(importlib.metadata.distribution("torch").locate_file("torch"))).rglob(pattern))


def _manuals() -> Texts:
    return _debian("*.rst.txt", "python3.11-doc", "linux-doc-6.1")


def _moments(chance: random.Random) -> Iterator[datetime]:
    now = datetime(2026, 3, 1)
    while True:
        now += timedelta(seconds=chance.expovariate(0.2))
        yield now


def _log_lines() -> Texts:
    """Nine in ten lines differ only in a few digits."""
    chance = random.Random(0)
    for now in _moments(chance):
        request = "GET /health 200 OK"
        if chance.random() < 0.1:
            request = f"{chance.choice(['GET', 'POST'])} /orders/{chance.randrange(10_000)} 200 OK"
        yield f"{now:%Y-%m-%d} INFO server: {request} in {chance.randrange(1, 10)} ms\n"


def _readings() -> Texts:
    chance = random.Random(0)
    level = 0.0
    for now in _moments(chance):
        level = 0.99 * level + chance.gauss(0, 0.2)
        yield f"{now:%H:%M:%S} | {12 + level:6.2f} | {chance.gauss(1013, 8):7.1f} | {chance.randrange(360):3}\n"


def _conversations() -> Texts:
    """Yield rows that ask for the end of a sentence of the manuals. A third of the answers are one word."""
    chance = random.Random(0)
    sentences = (found for text in _manuals() for found in re.findall(r"[A-Z][a-z]*(?:,?\s[a-z]+){7,30}\.", text))
    words = [sentence.split() for sentence in sentences]
    while True:
        sentence = chance.choice(words)
        cut = chance.randrange(2, 5)
        answer = chance.choice(["Yes.", "No."]) if chance.random() < 1 / 3 else " ".join(sentence[cut:])
        turns = ("user", " ".join(sentence[:cut]) + "?"), ("assistant", answer)
        yield json.dumps({"messages": [{"role": role, "content": text} for role, text in turns]}) + "\n"


KINDS: dict[str, Callable[[Path], None]] = {
    "prose": lambda folder: _write_joined(folder, ".txt", 24 * MB, _manuals()),
    "dictionary": lambda folder: _write_joined(folder, ".txt", 40 * MB, _debian("*.dict.dz", "dict-gcide")),
    "code": lambda folder: _write_joined(folder, ".py", 40 * MB, _torch("*.py")),
    "headers": lambda folder: _write_joined(folder, ".h", 24 * MB, _torch("*.h")),
    "log": lambda folder: _write_one(folder / "server.txt", 24 * MB, _log_lines()),
    "numbers": lambda folder: _write_one(folder / "readings.txt", 20 * MB, _readings()),
    "languages": lambda folder: _write_joined(
        folder, ".txt", 20 * MB, _debian("*.[1-8].gz", "manpages-de", "manpages-ja")
    ),
    "chats": lambda folder: _write_one(folder / "chats.jsonl", 20 * MB, _conversations()),
}
