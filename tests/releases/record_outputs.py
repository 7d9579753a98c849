"""Performs runs and records their output: ``python -m tests.releases.record_outputs FOLDER [RUN ...]``.

Each run leaves its files in ``FOLDER/RUN``. The fields of its output are written to ``FOLDER/RUN.json``, to be copied
to ``tests/fixtures/interface/outputs/``.
"""

import json
import sys
from pathlib import Path

from .json_fields import fields
from .runs import RUNS, runs_in

BY_CHANCE = (
    "event warning ",
    "event refused ",
    "event void ",
    "event restored ",
    "event lowest_loss ",
    "event resumed of an observer",
    "event link of an observer",
    "event verdict ",
    "event verifying ",
    "event queued ",
    "event audited ",
    "event helped of a host",
    "metric atoll_tuning_gain_ratio",
)
"""The beginnings of the labels of outputs that depend on speed or chance, so that a later run need not have them."""


def record(folder, names):
    for name in names:
        with runs_in(folder / name) as runs:
            getattr(runs, name)()
        outputs = {label: found for label, found in runs.outputs.items() if not label.startswith(BY_CHANCE)}
        lines = [f"{json.dumps(label)}: {json.dumps(fields(found))}" for label, found in sorted(outputs.items())]
        (folder / f"{name}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    record(Path(sys.argv[1]).resolve(), sys.argv[2:] or RUNS)
