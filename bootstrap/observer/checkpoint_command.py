"""Implements ``--on-checkpoint``: runs the user's command on exports of the model, and logs its metrics."""

import json
import os
import re
import shlex
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from atoll.protocol.base.child_process import ChildFailed
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.printable import printable
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.watch.named_metrics import LARGEST, MAX_METRIC_NAME, MAX_METRICS, is_metric_name

from .job import ModelJob, tail_of

if TYPE_CHECKING:
    from atoll.node.runtime.session import Session
    from atoll.protocol.rules.phases import Phase

FOLDER = "on-checkpoint"
PLACEHOLDER = "{}"
MAX_OUTPUT = 1 << 20
"""The bytes at the end of the command's standard output in which metrics are looked for."""
MAX_DEPTH = 8
_SHELL_WORDS = re.compile(r"\|\|?|&&?|;|[12]?>>?|<|2>&1")


@dataclass(frozen=True)
class CommandOptions:
    """What to run on the exported model, and when."""

    words: Sequence[str]
    every: int | None = None
    """The outer steps between two calls. None stands for the run's ``state.checkpoint_every``."""
    timeout: float | None = None
    """Seconds after which a call is ended."""


def split_command(text: str) -> list[str]:
    """Split the value of ``--on-checkpoint`` as a shell would, and return it with the program's absolute path.

    Raises:
        UsageError: The text is malformed, needs a shell, or names no program.
    """
    try:
        words, as_typed = shlex.split(text), shlex.split(text, posix=False)
    except ValueError as error:
        raise UsageError(f"--on-checkpoint: {str(error).lower()}; quote the command as in a shell") from None
    if not words:
        raise UsageError("--on-checkpoint is empty; give a command such as 'python evaluate.py {}'")
    if word := next((word for word in as_typed if _SHELL_WORDS.fullmatch(word)), None):
        raise UsageError(f"--on-checkpoint runs without a shell, so {word} has no effect; put the command in a script")
    if (program := shutil.which(os.path.expanduser(words[0]))) is None:
        raise UsageError(
            f"--on-checkpoint: there is no program {printable(words[0], 100)!r}; give its path and make it executable, "
            "or start with its interpreter, as in 'python evaluate.py {}'"
        )
    return [os.path.abspath(program), *words[1:]]


class CheckpointCommand(ModelJob):
    """Runs the command of ``options`` on each model that is due. See :class:`ModelJob`."""

    def __init__(self, session: Session, options: CommandOptions) -> None:
        super().__init__(session, FOLDER)
        self._options = options

    def _is_time(self, outer_step: int, last: int) -> bool:
        every = self._options.every or self._session.manifest.state.checkpoint_every
        return outer_step // every > last // every

    async def _work(self, outer_step: int, phase: Phase) -> None:
        await self._export()
        words, model, timeout = self._options.words, str(self._folder / "model"), self._options.timeout
        words = words if any(PLACEHOLDER in word for word in words[1:]) else [*words, PLACEHOLDER]
        try:
            await self._call("command", [words[0], *(word.replace(PLACEHOLDER, model) for word in words[1:])], timeout)
        except TimeoutError:
            raise ChildFailed(f"the command was ended after {timeout:g} s; raise --on-checkpoint-timeout") from None
        self._publish(await run_in_thread(partial(read_metrics, self._folder / "command.out")), outer_step, phase)

    def _publish(self, found: dict[str, float], step: int, phase: Phase) -> None:
        later = self._session.phase.line[phase.number + 1 :]
        if any(other.outer_step < step for other in later):
            return  # The run has gone back to before these weights.
        values = dict([pair for pair in found.items() if is_metric_name(pair[0])][:MAX_METRICS])
        if len(values) < len(found):
            self._warn(
                f"left out {len(found) - len(values)} of {len(found)} metrics; a run has at most {MAX_METRICS}, with "
                f"names of up to {MAX_METRIC_NAME} printable characters"
            )
        if values:
            self._session.event("metrics", outer_step=step, values=values)


def read_metrics(path: Path) -> dict[str, float]:
    """Return the finite numbers in the JSON objects that begin a line of a file. Nested names are joined with ``/``.

    Raises:
        ChildFailed: A line looks like an object, but none has a number.
    """
    text, decoder = tail_of(path, MAX_OUTPUT), json.JSONDecoder()
    found: dict[str, float] = {}
    end = failures = 0
    for start in re.finditer(r"(?:^|\r)[ \t\ufeff]*(?=\{\s*\")", text, re.MULTILINE):
        if start.end() >= end and failures < 1000:  # Each failure may have read to the end of the text.
            try:
                value, end = decoder.raw_decode(text, start.end())
            except ValueError, RecursionError:
                failures += 1
            else:
                found.update(_numbers(value, ()))
    if not found and re.search(r"^\W{0,3}\{", text, re.MULTILINE):
        raise ChildFailed(f"{path} has no JSON object with a finite number; print the metrics with json.dumps")
    return found


def _numbers(value: Any, path: tuple[str, ...]) -> Iterator[tuple[str, float]]:
    if isinstance(value, dict) and len(path) < MAX_DEPTH:
        for key, inner in value.items():
            yield from _numbers(inner, (*path, key.strip()))
    elif isinstance(value, int | float) and not isinstance(value, bool) and abs(value) <= LARGEST:
        yield "/".join(path), float(value)
