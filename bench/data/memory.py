"""Peak memory of ``atoll manifest sign`` and of a training node, for a small and for a large file of text.

    python -m bench.data.memory [--small MB] [--large MB]

The target is that the large corpus costs less than 300 MB more. A node's figure is the sum of the peak resident sizes
of all its processes. It needs Linux, and disk space for the large file, which is deleted afterwards.
"""

import argparse
import contextlib
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

TARGET_MB = 300
ATOLL = (sys.executable, "-m", "atoll")


def write_corpus(folder: Path, megabytes: int) -> None:
    """Write one text file. The README next to it makes the small corpus take the same code path as the large one."""
    folder.mkdir()
    (folder / "README.md").write_text("A generated corpus.\n")
    block = "".join(f"Sailor {number} crosses the quiet lagoon.\n" for number in range(30_000)).encode()[:999_990]
    with (folder / "corpus.txt").open("wb") as file:
        for number in range(megabytes):
            file.write(block + b"%09d\n" % number)


def peaks_below(pid: int) -> dict[int, int]:
    """Return the peak resident size in kB of a process and of each of its descendants."""
    peaks = {}
    with contextlib.suppress(OSError):
        if match := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()):
            peaks[pid] = int(match[1])
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in children.read_text().split():
                peaks |= peaks_below(int(child))
    return peaks


def peak_of(folder: Path, command: str) -> float:
    """Run an atoll command to its end, and return the summed peak memory of its long-lived processes in MB."""
    peaks: dict[int, int] = {}
    with subprocess.Popen([*ATOLL, *command.split()], cwd=folder, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            peaks = max(peaks, peaks_below(process.pid), key=lambda found: sum(found.values()))
            time.sleep(0.05)
    if process.returncode:
        raise SystemExit(f"atoll {command} ended with code {process.returncode}")
    return sum(peaks.values()) / 1000


def measure(megabytes: int) -> tuple[float, float]:
    """Return the peak memory in MB of signing, and of a node that trains two rounds on its own copy."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        os.environ["ATOLL_CACHE"] = str(folder / "cache")
        write_corpus(folder / "corpus", megabytes)
        peak_of(folder, "manifest new --data corpus --quorum 1 --rounds 2 --inner-steps 10")
        signing = peak_of(folder, "manifest sign run.toml --key owner.key")
        serve = "bootstrap -m run.toml --state bootstrap --listen /ip4/127.0.0.1/tcp/0"
        with subprocess.Popen([*ATOLL, *serve.split()], cwd=folder, stdout=subprocess.PIPE, text=True) as bootstrap:
            try:
                assert bootstrap.stdout is not None
                address = bootstrap.stdout.readline().strip()
                return signing, peak_of(folder, f"node {address} --data corpus --state node --device cpu")
            finally:
                bootstrap.terminate()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--small", type=int, default=20, metavar="MB")
    parser.add_argument("--large", type=int, default=2000, metavar="MB")
    arguments = parser.parse_args()
    small, large = measure(arguments.small), measure(arguments.large)
    print(f"| Command | {arguments.small} MB of text | {arguments.large} MB of text | Difference |")
    print("| --- | --- | --- | --- |")
    for command, before, after in zip(("manifest sign", "node"), small, large, strict=True):
        print(f"| `{command}` | {before:.0f} MB | {after:.0f} MB | {after - before:+.0f} MB |")
    return int(any(after - before >= TARGET_MB for before, after in zip(small, large, strict=True)))


if __name__ == "__main__":
    sys.exit(main())
