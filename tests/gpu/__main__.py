"""Runs the checks that need a real GPU, and prints a table for a bug report.

Each check is a pytest process of its own, because a CUDA error spoils a process and a hang has to be ended.
"""

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple
from unittest import mock
from xml.etree import ElementTree

from atoll import torch_kernels
from atoll.node.islands.device_survey import Survey, survey_devices
from atoll.node.runtime.checks.doctor import describe_system
from atoll.protocol.base.errors import ResourceError
from tests import cuda

SECONDS = 1470.0
"""The time for all checks, which leaves room to end the last one within 25 minutes."""
LONGEST = 240.0
"""The time for one check, so that a hang leaves some for the others."""


class Check(NamedTuple):
    name: str
    tests: str
    cards: int = 1
    can_simulate: bool = True
    """Whether the simulated card can run it. Otherwise ``--simulated`` runs it on the CPU."""
    seconds: float = LONGEST


OWN = "tests/gpu/checks.py::test_"
CHECKS = (
    Check("Loss against the CPU", f"{OWN}first_step {OWN}loss {OWN}frugal_settings"),
    Check("Trimmed passes", f"{OWN}trimmed_passes"),
    Check("Packing and CUDA graphs", f"{OWN}fast_paths[preset-captured] {OWN}fast_paths[lora-captured]"),
    Check(
        "Pretrained weights", f"{OWN}pretrained_weights[captured] {OWN}faults_with_pretrained_weights", seconds=450.0
    ),
    Check("Fastest precision", f"{OWN}precision"),
    Check("Encoders", f"{OWN}encoders"),
    Check("Calculated memory", f"{OWN}memory"),
    Check("Running out of memory", f"{OWN}out_of_memory"),
    Check("QLoRA", f"{OWN}qlora", can_simulate=False),
    Check("Two nodes", "tests/real/trainers/test_simulated_cuda.py::test_a_float16_card_and_a_cpu_train_adapters"),
    Check("Pause", "tests/real/test_pause.py::test_a_paused_node_hands_in_its_work_and_comes_back[card]"),
    Check("Two ranks", f"{OWN}two_ranks", cards=2, can_simulate=False),
    Check("Compiled preset", f"{OWN}fast_paths[preset-compiled]", can_simulate=False, seconds=450.0),
    Check("Compiled LoRA", f"{OWN}fast_paths[lora-compiled]", can_simulate=False, seconds=450.0),
    Check("Compiled pretrained model", f"{OWN}pretrained_weights[compiled]", seconds=450.0),
)


class Row(NamedTuple):
    name: str
    result: str
    """``ok``, ``skipped`` or ``FAILED``."""
    detail: str
    seconds: float = 0.0

    def __str__(self) -> str:
        detail = " ".join(self.detail.replace(str(Path.home()), "~").replace("|", "/").split())
        return f"| {self.name} | {self.result} | {self.seconds:.0f} | {detail} |"


def run(check: Check, environment: dict[str, str], seconds: float) -> Row:
    """Run one check for at most ``seconds``. pytest's output is shown only if it fails."""
    if seconds <= 0:
        return Row(check.name, "FAILED", "no time was left for it")
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile("w+") as output:
        report = Path(folder, "report.xml")
        # The libraries of a real GPU have warnings of their own, which the project's list does not know.
        options = ["-q", "--tb=short", "-o", "filterwarnings=", "-o", "junit_family=xunit1", f"--junit-xml={report}"]
        command = [sys.executable, "-m", "pytest", *options, *check.tests.split()]
        process = subprocess.Popen(command, cwd=cuda.ROOT, env=environment, stdout=output, stderr=subprocess.STDOUT)
        try:
            code = process.wait(seconds)
        except subprocess.TimeoutExpired:
            return Row(check.name, "FAILED", f"it did not end within {seconds:.0f} s", seconds)
        finally:
            _end(process)
        if code:
            output.seek(0)
            print(output.read(), file=sys.stderr)
        return Row(check.name, *_outcome(code, report), time.monotonic() - began)


def _end(process: subprocess.Popen) -> None:
    process.send_signal(signal.SIGINT)  # The test then stops the nodes that it has started.
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(15)
    process.kill()
    process.wait()


def _outcome(code: int, report: Path) -> tuple[str, str]:
    cases = list(ElementTree.parse(report).iter("testcase")) if report.exists() else []
    details = [found.get("value", "") for case in cases for found in case.iterfind(".//property[@name='detail']")]
    for kind in ("skipped", "failure", "error"):
        details += [found.get("message", "")[:200] for case in cases for found in case.iter(kind)]
    if code or not cases:
        return "FAILED", "; ".join(details) or f"pytest ended with code {code}"
    has_run = any(case.find("skipped") is None for case in cases)
    return "ok" if has_run else "skipped", "; ".join(details)


def _environment(check: Check, simulated: str | None, indices: list[int]) -> dict[str, str]:
    if simulated:
        return os.environ | (cuda.environment(simulated) if check.can_simulate else {})
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    names = [visible.split(",")[index] if visible else str(index) for index in indices[: check.cards]]
    of_the_check = {cuda.REAL: "1", "ATOLL_COMPILE": "0", "CUDA_VISIBLE_DEVICES": ",".join(names)}
    return torch_kernels.VARIABLES | os.environ | of_the_check


def _survey(simulated: str | None) -> Survey:
    if simulated and (why := cuda.why_unavailable()):
        raise ResourceError(why)
    with mock.patch.dict(os.environ, cuda.environment(simulated) if simulated else {}):
        survey = survey_devices()
    if not survey.usable("cuda"):
        why = survey.problem or f"torch {survey.torch}, built for {survey.build}, finds none"
        fix = survey.fix or "to try the checks on the simulated card, run `make test-gpu ARGS=--simulated`"
        raise ResourceError(f"these checks need an NVIDIA or AMD GPU: {why}; {fix}")
    return survey


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.gpu", description=__doc__)
    parser.add_argument(
        "--simulated", nargs="?", const="bfloat16", choices=cuda.CAPABILITIES, help="use the simulated card"
    )
    names = [check.name for check in CHECKS]
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="CHECK", help="run only these rows")
    options = parser.parse_args(arguments)
    simulated, deadline = options.simulated, time.monotonic() + SECONDS
    checks = [check for check in CHECKS if check.name in options.only]
    try:
        survey = _survey(simulated)
    except ResourceError as error:
        print(f"atoll: {error}", file=sys.stderr)
        return error.exit_code
    cards, rows = survey.usable("cuda"), []
    indices = [int(card.device.partition(":")[2]) for card in cards]
    for number, check in enumerate(checks, 1):
        print(f"{number} of {len(checks)}: {check.name}", file=sys.stderr, flush=True)
        if check.cards > len(cards) and not simulated:
            rows.append(Row(check.name, "skipped", "this machine has one GPU"))
        else:
            seconds = min(check.seconds, deadline - time.monotonic())
            rows.append(run(check, _environment(check, simulated, indices), seconds))
    described = ", ".join(f"{card.name} ({card.free / 1e9:.1f} of {card.total / 1e9:.1f} GB free)" for card in cards)
    print(f"\n{describe_system()}\n{described}, {survey.build}, driver {survey.driver or 'unknown'}\n")
    print("| Check | Result | Seconds | Details |\n| --- | --- | --- | --- |", *rows, sep="\n")
    return int(any(row.result == "FAILED" for row in rows))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
