"""Simulated swarms under faults: ``python -m tests.churn`` (docs/dev/testing.md).

:mod:`.options` parses the command, and :mod:`.settings` draws the settings of a seed. :mod:`.manifests` and
:mod:`.homes` turn those into a run and its peers, which :mod:`.trial` runs and checks. :mod:`.command` runs many seeds.
"""

from .command import collect_rarely, main
from .options import parse
from .result import Result, describe
from .trial import simulate

__all__ = ["Result", "collect_rarely", "describe", "main", "parse", "simulate"]
