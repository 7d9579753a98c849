"""Runs jobs in worker processes, several at a time, and shows their progress."""

import contextlib
import json
import shutil
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.live import Live
from rich.text import Text

from atoll.organiser.swarm.launch import relayed
from atoll.organiser.swarm.processes import Child, Family, Interrupts, child_environment
from atoll.organiser.swarm.table import exit_text
from atoll.protocol.base.errors import StateError
from atoll.protocol.base.private_files import make_private_folder
from atoll.protocol.base.units import human_time, several

from .jobs import Job
from .results import Results, code_version, writing

TICK = 0.25
LINE_EVERY = 10.0
"""Seconds between two progress lines when the output is not a terminal."""


@dataclass
class _Running:
    job: Job
    child: Child
    started: float
    share: float = 0.0
    seen: int = 0
    """How many bytes of the worker's output have been read."""
    result: dict[str, Any] | None = None


def _take(queue: list[Job], running: Sequence[Job]) -> Job | None:
    """Remove and return the next job that may start beside the running ones, or None if they must finish first.

    A job with real nodes runs alone, because its nodes use all cores. While it waits, simulated jobs with the same seed
    may overtake it.
    """
    if not queue or any(job.row.scenario.real for job in running):
        return None
    if not running or not queue[0].row.scenario.real:
        return queue.pop(0)
    for index, job in enumerate(queue):
        if job.seed == queue[0].seed and not job.row.scenario.real:
            return queue.pop(index)
    return None


@dataclass
class Runner:
    """Runs jobs, and adds each result to ``results`` as soon as it is available."""

    results: Results
    folder: Path
    parallel: int
    console: Console
    interrupts: Interrupts
    family: Family
    deadline: float
    """No run starts after this time on the monotonic clock."""
    begun: float = field(default_factory=time.monotonic)
    tokens: float = 0.0
    """The tokens of the runs that this runner has finished."""
    count: int = 0
    changed: bool = False
    """Whether a worker ran different source code than this command started with."""

    def run(self, jobs: Sequence[Job]) -> bool:
        """Run the jobs. Return False if interrupted, or if the deadline passed before all of them had started.

        If a run fails, its error is raised here, and the other workers are stopped.

        Args:
            jobs: The jobs, in the order in which to start them.

        Raises:
            StateError: The source code changed in the meantime, so new results would not be found under the old code
                hash. The runs in progress finish first.
        """
        queue, running = list(jobs), list[_Running]()
        live = Live(console=self.console, auto_refresh=False, transient=True) if self.console.is_terminal else None
        last_line = time.monotonic()
        with live if live is not None else contextlib.nullcontext():
            while queue or running:
                while len(running) < self.parallel and time.monotonic() < self.deadline and not self.changed:
                    if (job := _take(queue, [each.job for each in running])) is None:
                        break
                    running.append(self._start(job))
                if not running:
                    break
                interrupted = self.interrupts.wait(TICK)
                for each in list(running):
                    if self._follow(each):
                        running.remove(each)
                if interrupted:
                    self.family.stop([each.child.name for each in running], self.interrupts)
                    return False
                text = self._line(queue, running)
                if live is not None:
                    live.update(Text(text), refresh=True)
                elif time.monotonic() - last_line > LINE_EVERY:
                    last_line = time.monotonic()
                    self.console.print(text, markup=False, highlight=False, soft_wrap=True)
        if self.changed:
            raise StateError(
                "atoll's source files have changed since this command started; finished runs are stored under the "
                "version that made them; repeat the command to continue with the new version"
            )
        return not queue

    def _start(self, job: Job) -> _Running:
        name = job.key(code_version())
        folder = self.folder / "work" / name
        shutil.rmtree(folder, ignore_errors=True)
        with writing(self.folder):
            make_private_folder(folder)
            (folder / "job.json").write_text(json.dumps(job.describe()), "utf-8")
        arguments = ["atoll.organiser.compare.worker", str(folder / "job.json")]
        return _Running(job, self.family.start(name, folder, arguments, child_environment(1)), time.monotonic())

    def _follow(self, run: _Running) -> bool:
        """Read a worker's new output. Return True if it has exited and its result is stored."""
        code = run.child.code
        with run.child.output.open("rb") as file:
            file.seek(run.seen)
            lines = file.read().split(b"\n")
        run.seen += sum(len(line) + 1 for line in lines[:-1])
        for line in lines[:-1]:
            with contextlib.suppress(ValueError):
                said = json.loads(line)
                if isinstance(said, dict) and "done" in said:
                    run.share = said["done"] / said["of"]
                elif isinstance(said, dict) and said.keys() & {"result", "diverged"}:
                    run.result = said
        if code is None:
            return False
        self.family.children.pop(run.child.name)
        run.child.tail.close()
        if run.result is None:
            words = run.child.last_words() or f"the worker exited without a message ({exit_text(code)})"
            message = f"the run {run.job.row.name!r} at seed {run.job.seed} failed: {words}"
            raise relayed(run.child, message)
        self._keep(run)
        return True

    def _keep(self, run: _Running) -> None:
        job, said = run.job, run.result or {}
        code = said["code"]
        self.changed |= code != code_version()
        described = job.describe()
        self.results.add(
            {
                "key": job.key(code),
                "row": job.row.name,
                "seed": job.seed,
                "code": code,
                "commit": said["commit"],
                "scenario": described["scenario"],
                "manifest": described["manifest"],
                "wall_seconds": round(time.monotonic() - run.started, 2),
                "diverged": said.get("diverged"),
                **(said.get("result") or {"loss": None}),
            }
        )
        shutil.rmtree(run.child.folder, ignore_errors=True)
        self.tokens += job.tokens
        self.count += 1
        loss = self.results.found[job.key(code)]["loss"]
        text = f"{loss:.4f}" if loss is not None else "diverged"
        took = human_time(time.monotonic() - run.started)
        self.console.print(f"{job.row.title}, seed {job.seed}: {text} ({took})", markup=False, highlight=False)

    def _line(self, queue: Sequence[Job], running: Sequence[_Running]) -> str:
        done = self.tokens + sum(each.share * each.job.tokens for each in running)
        left = sum(job.tokens for job in queue) + sum((1 - r.share) * r.job.tokens for r in running)
        now = ", ".join(f"{r.job.row.title} at seed {r.job.seed} {r.share:.0%}" for r in running)
        text = f"{several(len(queue), 'run')} waiting; {now}"
        elapsed = time.monotonic() - self.begun
        if done > 0 and elapsed > 5:
            text += f"; {human_time(left * elapsed / done)} left"
        return text
