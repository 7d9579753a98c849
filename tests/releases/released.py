"""The releases of atoll: their commits, their fixtures and their sources."""

from __future__ import annotations

import subprocess
from pathlib import Path

TREE = Path(__file__).resolve().parents[2]
CURRENT = "current"
COMMITS = {
    "0.1.0": "3b4d20f",
    "0.2.0": "b06777a",
    "0.3.0": "11025c90",
    "0.4.0": "765dc3cc",
    "0.5.0": "7df790eb",
    "0.6.0": "ed6e9ebb",
    "0.7.0": "5814e47a",
    "0.8.0": "439b902f",
    "0.9.0": "d1278250",
    "0.10.0": "a41105d7",
    "0.11.0": "e520f06b",
}
FIXTURES = {
    "0.1.0": TREE / "tests/fixtures/v1",
    "0.2.0": TREE / "tests/fixtures/v3",
    "0.3.0": TREE / "tests/fixtures/v4",
    "0.4.0": TREE / "tests/fixtures/v5",
    "0.5.0": TREE / "tests/fixtures/v6",
    "0.6.0": TREE / "tests/fixtures/v7",
    "0.7.0": TREE / "tests/fixtures/v8",
    "0.8.0": TREE / "tests/fixtures/v9",
    "0.9.0": TREE / "tests/fixtures/v10",
    "0.10.0": TREE / "tests/fixtures/v11",
    "0.11.0": TREE / "tests/fixtures/v12",
}
PROTOCOLS = {
    "0.1.0": 1,
    "0.2.0": 3,
    "0.3.0": 4,
    "0.4.0": 5,
    "0.5.0": 6,
    "0.6.0": 7,
    "0.7.0": 8,
    "0.8.0": 9,
    "0.9.0": 10,
    "0.10.0": 11,
    "0.11.0": 12,
}
"""The newest protocol version that each release speaks."""
NEXT_PROTOCOL = max(PROTOCOLS.values()) + 1
"""The version that a new feature needs. ``python -m tests.releases.released`` prints it."""


def releases(first, last=None):
    """Return the releases from ``first`` to ``last`` or to the newest. As text, 0.10.0 would sort before 0.9.0."""
    ordered = list(COMMITS)
    return ordered[ordered.index(first) : ordered.index(last) + 1 if last else None]


def extract(version, folder):
    """Extract the sources of a release from git, and return the folder to put on ``PYTHONPATH``."""
    command = ["git", "archive", COMMITS[version], "--", ".", ":!tests", ":!docs", ":!bench"]
    archive = subprocess.run(command, cwd=TREE, capture_output=True, check=True)
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=folder, check=True)
    return folder / "src"


if __name__ == "__main__":
    print(NEXT_PROTOCOL)
