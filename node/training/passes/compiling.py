"""Compiles a model with trial passes, and compares their results with eager ones."""

from typing import Protocol

import torch

from ..blocks import Blocks, reason_of
from .agreement import Outcome
from .code_cache import keep_compiled_code, record_compiled_code
from .compiled_code import check_compiler
from .trial_passes import TrialPass

UNCOMPILED_BLOCKS = "torch leaves the model's blocks uncompiled"


class Subject(Protocol):
    """What a trial needs from :class:`.device_model.DeviceModel`, which describes the methods."""

    device: torch.device
    blocks: Blocks

    def trial_passes(self) -> list[TrialPass]: ...

    def try_pass(self, trial: TrialPass, *, is_sampled: bool = False) -> Outcome: ...

    def holds_on_any_rank(self, condition: bool) -> bool: ...


class CompileTrial:
    """Runs the trial passes of a model. The ranks of a sharded model take each decision together."""

    def __init__(self, subject: Subject, passes: list[TrialPass] | None = None) -> None:
        self._subject = subject
        self.passes = passes or subject.trial_passes()
        self.first_of_kinds = list({trial.kind: trial for trial in reversed(self.passes)}.values())

    def compile_now(self, *, is_compared: bool) -> str:
        """Compile the model, whatever that gains. Return why it cannot train compiled, or an empty string.

        Args:
            is_compared: Whether to compare passes, for which the weights must stay the same.
        """
        expected = {trial: self.outcome(trial) for trial in self.first_of_kinds if is_compared}
        return self._start_compiler() or self._compile(expected)

    def _start_compiler(self) -> str:
        """Return why nothing can be compiled. A rank that found this out within a pass would leave others waiting."""
        why = ""
        try:
            keep_compiled_code()
            check_compiler(self._subject.device)
        except Exception as error:  # Each missing tool fails in its own way.
            why = f"the model could not be compiled: {reason_of(error)}"
        return self._shared(why, "another rank has no working compiler")

    def _compile(self, expected: dict[TrialPass, Outcome]) -> str:
        """Return why the model cannot train compiled, or an empty string."""
        blocks = self._subject.blocks
        why = self._shared(blocks.compile(self._warm_up_all), "it has failed on another rank")
        if why:
            return f"the model could not be compiled: {why}"
        for trial, outcome in expected.items():
            why = disagreement(self.outcome(trial), outcome) or why
        if blocks.misses:
            why = UNCOMPILED_BLOCKS
        return self._shared(why, "the compiled model does not work on another rank")

    def _warm_up_all(self) -> None:
        for trial in self.passes:
            self.warm_up(trial)

    def warm_up(self, trial: TrialPass) -> None:
        """Make a pass, and compile whatever it lacks. The code depends on the order, which is that of ``passes``."""
        is_trimmed = self.passes[0].length != self.passes[-1].length
        sizes = (trial.sequences, trial.length) if is_trimmed else (trial.sequences,)
        # A later length may happen to equal the size of a head, and marking that too would compile again.
        with self._subject.blocks.compiling(sizes if trial in self.first_of_kinds else ()):
            self._subject.try_pass(trial)
        record_compiled_code()

    def outcome(self, trial: TrialPass) -> Outcome:
        """Return the result of a pass with the code that the model has now."""
        with self._subject.blocks.without_compiling():
            return self._subject.try_pass(trial, is_sampled=True)

    def _shared(self, own: str, theirs: str) -> str:
        """Return this rank's objection, or ``theirs`` if only another rank has one."""
        return (own or theirs) if self._subject.holds_on_any_rank(bool(own)) else ""


def disagreement(compiled: Outcome, eager: Outcome) -> str:
    """Return an objection to compiled code whose outcome differs grossly, or else an empty string."""
    difference = compiled.difference_from(eager)
    return f"a compiled pass disagrees with an eager one: {difference}" if difference else ""
