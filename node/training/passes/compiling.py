"""Compiles a model before its first step, and keeps the result only if it is right and, unless demanded, faster."""

from __future__ import annotations

import contextlib
import os
import time
import warnings
from collections.abc import Callable
from typing import Protocol

import torch

from atoll.protocol.base.errors import StateError

from ..blocks import Blocks, reason_of
from . import verdicts
from .agreement import Outcome
from .compiled_code import check_compiler
from .trial_passes import TrialPass
from .verdicts import Verdict

SHORT_RUN = 1800.0
"""The seconds of passes in a whole run below which a gain of a sixth does not repay five minutes of compiling."""
LEAST_SPEEDUP = 1.03
TIMED_PASSES = 3
CACHE_VARIABLE = "TORCHINDUCTOR_CACHE_DIR"


class Subject(Protocol):
    """What a trial needs from :class:`.device_model.DeviceModel`, which describes the methods."""

    device: torch.device
    blocks: Blocks

    def trial_passes(self) -> list[TrialPass]: ...

    def try_pass(self, trial: TrialPass, *, is_sampled: bool = False) -> Outcome: ...

    def holds_on_any_rank(self, condition: bool) -> bool: ...


class CompileTrial:
    """Decides whether a model trains compiled. The ranks of a sharded model take each decision together.

    Args:
        subject: The model.
        key: The name of its stored verdict.
        is_compared: Whether its weights stay the same during the trial, so that passes can be compared.
        on_compile: Called with ``key`` before the compiler starts, which may crash or hang.
    """

    def __init__(self, subject: Subject, key: str, is_compared: bool, on_compile: Callable[[str], None]) -> None:
        self._subject = subject
        self._key = key
        self._is_compared = is_compared
        self._on_compile = on_compile
        self._passes = subject.trial_passes()
        self._first_of_kind = {trial.kind: trial for trial in reversed(self._passes)}

    def on_demand(self) -> Verdict:
        """Compile the model, whatever that gains."""
        expected = self._outcomes()
        return Verdict(self._start_compiler() or self._compile(expected))

    def where_it_pays(self, sequences: float) -> Verdict:
        """Compile the model if that saves time for a device that is to train on so many sequences."""
        known = verdicts.recall(self._key)
        objection = self._shared(known.objection if known else "", "another rank has found that it does not pay")
        if objection:
            return Verdict(f"{objection} (found at an earlier start; --compile overrides that)")
        eager_seconds = self._seconds()
        if self._subject.holds_on_any_rank(eager_seconds * sequences / self._passes[0].sequences < SHORT_RUN):
            return Verdict("")
        expected = self._outcomes()
        objection = self._start_compiler()
        if objection:  # This is not remembered, because the user may install what is missing.
            return Verdict(objection)
        objection = self._compile(expected)
        if objection:
            verdict = Verdict(objection)
        elif self._subject.holds_on_any_rank(known is None) or known is None:
            verdict = self._by_speed(eager_seconds)
        else:
            return known
        verdicts.remember(self._key, verdict)
        return verdict

    def _start_compiler(self) -> str:
        """Return why nothing can be compiled. A rank that found this out within a pass would leave others waiting."""
        self._on_compile(self._key)
        why = ""
        try:
            with warnings.catch_warnings(action="ignore"):  # The compiler warns about its own internals.
                _keep_compiled_code()
                check_compiler(self._subject.device)
        except Exception as error:  # Each missing tool fails in its own way.
            why = f"the model could not be compiled: {reason_of(error)}"
        return self._shared(why, "another rank has no working compiler")

    def _compile(self, expected: dict[TrialPass, Outcome]) -> str:
        """Return why the model cannot train compiled, or an empty string."""
        blocks = self._subject.blocks
        why = self._shared(blocks.compile(self._warm_up), "it has failed on another rank")
        if why:
            return f"the model could not be compiled: {why}"
        for trial, outcome in self._outcomes().items():
            difference = outcome.difference_from(expected[trial])
            if difference:
                why = f"a compiled pass disagrees with an eager one: {difference}"
        if blocks.misses:
            why = "torch leaves the model's blocks uncompiled"
        return self._shared(why, "the compiled model does not work on another rank")

    def _warm_up(self) -> None:
        is_trimmed = self._passes[0].length != self._passes[-1].length
        for trial in self._passes:
            sizes = (trial.sequences, trial.length) if is_trimmed else (trial.sequences,)
            # A later length may happen to equal the size of a head, and marking that too would compile again.
            with self._subject.blocks.varying(sizes if self._first_of_kind[trial.kind] == trial else ()):
                self._subject.try_pass(trial)

    def _by_speed(self, eager_seconds: float) -> Verdict:
        speedup = round(eager_seconds / self._seconds(), 2)
        why = f"a compiled pass is only {speedup} times as fast as an eager one" if speedup < LEAST_SPEEDUP else ""
        return Verdict(self._shared(why, "a compiled pass is no faster on another rank"), speedup)

    def _outcomes(self) -> dict[TrialPass, Outcome]:
        trials = list(self._first_of_kind.values()) if self._is_compared else []
        with self._subject.blocks.without_compiling():
            return {trial: self._subject.try_pass(trial, is_sampled=True) for trial in trials}

    def _seconds(self) -> float:
        """Return the duration of the largest pass."""
        durations = []
        with self._subject.blocks.without_compiling():
            for _ in range(TIMED_PASSES):
                began = time.perf_counter()
                self._subject.try_pass(self._passes[0])
                durations.append(time.perf_counter() - began)
        return min(durations)

    def _shared(self, own: str, theirs: str) -> str:
        """Return this rank's objection, or ``theirs`` if only another rank has one."""
        return (own or theirs) if self._subject.holds_on_any_rank(bool(own)) else ""


def _keep_compiled_code() -> None:
    """Move torch's cache out of the temporary folder, which a reboot empties, unless the user has chosen a place."""
    from torch._inductor.runtime.cache_dir_utils import default_cache_dir

    if os.environ.get(CACHE_VARIABLE) in (None, default_cache_dir()):  # Importing the compiler sets the default.
        with contextlib.suppress(OSError, StateError):
            folder = verdicts.folder() / "code"
            folder.mkdir(parents=True, exist_ok=True)
            os.environ[CACHE_VARIABLE] = str(folder)
