"""Measures what the search for secrets misses and what it masks wrongly.

    python -m bench.data.secret_scan misses
    python -m bench.data.secret_scan hits FOLDER... [--megabytes 500]

``misses`` generates keys in the forms of real services, none of which works. ``hits`` prints each masked place in
text files that should have no secrets, such as installed packages, for a person to judge.
"""

import argparse
import gzip
import random
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from tests.support.keys import FURTHER_KINDS, generated

from atoll.organiser.data.selecting import secret_files

PLACES = {
    "in a variable": 'export SERVICE_API_KEY="{}"',
    "in a header": "curl -H 'Authorization: Bearer {}' https://api.invalid/v1",
    "as an argument": 'client = Client("{}")',
    "alone in prose": "I tried it with {}, and it failed.",
}
SAMPLES = 20
BLOCK = 1 << 21


def misses() -> None:
    rng = random.Random(0)
    for place, line in PLACES.items():
        missed: Counter[str] = Counter()
        for kind, form in FURTHER_KINDS.items():
            for _ in range(SAMPLES):
                key = generated(form, rng)
                text, _ = secret_files.masked(line.format(key))
                missed[kind] += any(key[at : at + 16] in text for at in range(len(key) // 2, len(key) - 15))
        print(f"{place}: missed {missed.total()} of {SAMPLES * len(FURTHER_KINDS)}: {dict(+missed)}")


def _texts(folders: list[Path]) -> Iterator[tuple[Path, bytes]]:
    for path in (path for folder in folders for path in sorted(folder.rglob("*"))):
        if path.is_symlink() or not path.is_file() or path.name == "RECORD":
            continue
        with gzip.open(path) if path.suffix == ".gz" else path.open("rb") as file:
            head = file.read(4096)
            if b"\0" not in head:
                yield path, head + file.read(BLOCK)


def hits(folders: list[Path], megabytes: int) -> None:
    size = 0
    count = 0
    seconds = 0.0
    for path, data in _texts(folders):
        start = time.process_time()
        secrets = secret_files._secrets(data) if secret_files.may_have_secret(data) else []
        seconds += time.process_time() - start
        for secret in secrets:
            before = data[max(secret.start - 40, 0) : secret.start]
            print(f"{path}\t{secret.kind}\t{before!r}\t{data[secret.start : secret.end][:80]!r}")
        count += len(secrets)
        size += len(data)
        if size >= megabytes * 1_000_000:
            break
    print(f"{count} places in {size / 1e6:.0f} MB, searched in {seconds:.0f} CPU seconds")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measure", choices=["misses", "hits"])
    parser.add_argument("folders", nargs="*", type=Path)
    parser.add_argument("--megabytes", type=int, default=500)
    arguments = parser.parse_args()
    if arguments.measure == "misses":
        misses()
    else:
        hits(arguments.folders, arguments.megabytes)


if __name__ == "__main__":
    main()
