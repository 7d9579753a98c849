"""Runs ``atoll evaluate``, by default on the questions beside this file, which only show the format."""

import sys
from pathlib import Path

from atoll.__main__ import run

if __name__ == "__main__":
    has_tasks = any(word.startswith(("--tasks", "--questions")) for word in sys.argv[1:])
    sample = ["--questions", str(Path(__file__).with_name("questions.jsonl"))]
    sys.exit(run(["evaluate", *sys.argv[1:], *([] if has_tasks else sample)]))
