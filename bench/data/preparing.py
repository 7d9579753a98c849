"""The time from ``atoll host`` to its link for a large corpus, against the time in which pyarrow copies the rows.

    python -m bench.data.preparing [--mb MB ...] [--format jsonl|parquet ...]

The corpus has rows of about 2 kB with a text and two other columns. Its size is that of the JSON Lines, and the Parquet
file has the same rows. The target is 1.5 times what a new process takes to read them with pyarrow and write them as
Parquet. A corpus of 1 MB shows how much of the time any start takes. The restart repeats the command.

It needs Linux, and disk space for three times the corpus, which is deleted afterwards.
"""

import argparse
import os
import random
import string
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
import pyarrow
import pyarrow.parquet

from ..support.hosting import first_use, local_options
from .memory import peaks_below

TARGET = 1.5
ROWS_IN_A_MB = 500
COPY = """
import sys, pyarrow.json, pyarrow.parquet as pq
source, target = sys.argv[1:]
batches = pyarrow.json.open_json(source) if source.endswith(".jsonl") else pq.ParquetFile(source).iter_batches(5000)
first = next(batches)
with pq.ParquetWriter(target, first.schema) as writer:
    writer.write_batch(first)
    for batch in batches:
        writer.write_batch(batch)
"""


class Start(NamedTuple):
    seconds: float
    peak_mb: float


def batches_of_rows(megabytes: int) -> Iterator[list[dict[str, object]]]:
    """Yield up to 10 MB at a time. The texts are different excerpts of one long text, which is quick to make."""
    generator = random.Random(0)
    words = ["".join(generator.choices(string.ascii_lowercase, k=generator.randint(2, 9))) for _ in range(20_000)]
    frequencies = [1 / rank for rank in range(1, len(words) + 1)]
    drawn = generator.choices(words, frequencies, k=1_000_000)
    text = "".join(word + (" " if position % 60 else ".\n") for position, word in enumerate(drawn))
    length = 1_000_000 // ROWS_IN_A_MB - 70
    count = megabytes * ROWS_IN_A_MB
    for first in range(0, count, 5000):
        starts = {row: generator.randrange(len(text) - length) for row in range(first, min(first + 5000, count))}
        yield [
            {"id": row, "url": f"https://example.org/{row}", "text": f"{row} {text[start : start + length]}"}
            for row, start in starts.items()
        ]


def write_corpus(path: Path, megabytes: int) -> None:
    if path.suffix == ".jsonl":
        with path.open("wb") as file:
            file.writelines(map(msgspec.json.Encoder().encode_lines, batches_of_rows(megabytes)))
        return
    schema = pyarrow.schema({"id": pyarrow.int64(), "url": pyarrow.string(), "text": pyarrow.string()})
    with pyarrow.parquet.ParquetWriter(path, schema) as writer:
        for rows in batches_of_rows(megabytes):
            writer.write_table(pyarrow.Table.from_pylist(rows, schema))


def seconds_of_pyarrow(corpus: Path) -> float:
    copy = corpus.with_name("copy")
    started = time.monotonic()
    subprocess.run([sys.executable, "-c", COPY, corpus, copy], check=True)
    seconds = time.monotonic() - started
    copy.unlink()
    return seconds


def start_host(corpus: Path, options: list[str]) -> Start:
    """Run ``atoll host`` until it serves."""
    folder = corpus.parent
    address = folder / "address"
    address.unlink(missing_ok=True)
    command = [sys.executable, "-m", "atoll", "host", "--preset", "demo", "--nodes", "8", "--data", str(corpus)]
    environment = first_use(folder) | {"ATOLL_CACHE": str(folder / "cache")}
    log = folder / "output.log"
    peak_kb = 0
    started = time.monotonic()
    with (
        log.open("wb") as output,
        subprocess.Popen([*command, *options], env=environment, stdout=output, stderr=output) as host,
    ):
        try:
            while not address.exists():
                if host.poll() is not None:
                    raise SystemExit(f"atoll host ended with code {host.returncode}:\n{log.read_text()}")
                peak_kb = max(peak_kb, sum(peaks_below(host.pid).values()))
                time.sleep(0.05)
            return Start(time.monotonic() - started, peak_kb / 1000)
        finally:
            host.terminate()


def measure(suffix: str, megabytes: int) -> float:
    """Print a row of the table, and return its ratio."""
    with tempfile.TemporaryDirectory(prefix="atoll-bench-") as name:
        corpus = Path(name, f"corpus.{suffix}")
        write_corpus(corpus, megabytes)
        os.sync()  # Otherwise the first to be timed would wait for these writes.
        baseline = seconds_of_pyarrow(corpus)
        options = local_options(corpus.parent)
        first = start_host(corpus, options)
        restart = start_host(corpus, options)
    ratio = first.seconds / baseline
    print(
        f"| {megabytes:,} MB | {suffix} | {baseline:.1f} s | {first.seconds:.1f} s | {ratio:.1f} "
        f"| {restart.seconds:.1f} s | {first.peak_mb:.0f} MB |",
        flush=True,
    )
    return ratio


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mb", type=int, nargs="+", default=[200, 2000])
    parser.add_argument("--format", nargs="+", choices=["jsonl", "parquet"], default=["jsonl", "parquet"])
    arguments = parser.parse_args()
    print("| Corpus | Format | pyarrow | To the link | Ratio | Restart | Peak memory |")
    print("| --- | --- | --- | --- | --- | --- | --- |")
    measure(arguments.format[0], 1)
    worst = max(measure(suffix, megabytes) for megabytes in arguments.mb for suffix in arguments.format)
    print(f"at worst {worst:.1f} times as long as pyarrow (target {TARGET})")
    return int(worst > TARGET)


if __name__ == "__main__":
    sys.exit(main())
