"""Slows down the inner steps of real nodes."""

import os

from ...forks import LATE_SITE

PACED = """
import pathlib, sys, time

if "atoll.node.islands.trainer.child" in sys.orig_argv:
    from atoll.node.training.learner import Learner

    def step(learner, *arguments, step=Learner.step):
        due = time.monotonic() + float(pathlib.Path(PACE).read_text() or 0)
        loss = step(learner, *arguments)
        time.sleep(max(due - time.monotonic(), 0))
        return loss

    Learner.step = step
"""
"""Makes a step take the seconds in the file ``PACE``, so that the nodes' speed depends little on the machine."""


def pace_steps(folder, monkeypatch, seconds):
    """Pace the nodes that start from now on, and return the file with their seconds for a step."""
    pace = folder / "pace"
    pace.write_text(str(seconds))
    site = folder / LATE_SITE
    site.mkdir()
    (site / "sitecustomize.py").write_text(f"PACE = {str(pace)!r}\n{PACED}")
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
    return pace
