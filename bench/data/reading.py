"""The CPU time that ``atoll plan`` and ``atoll host`` spend on short conversations.

    python -m bench.data.reading [--small CHATS] [--large CHATS] [--hosted CHATS] [--model NAME]

``plan`` should need at most 1.5 times as long for the large file as for the small one. ``host`` should spend at most
1.3 times as long on the data as one pass does, which is what ``atoll data show`` makes. ``host`` runs with
``--service``, so it ends after signing.

The commands run in this process after a warm-up, so imports do not dilute the ratios. The time on the data is that in
the functions which survey it. All times include the processes that render the chat template.
"""

import argparse
import contextlib
import gc
import io
import json
import os
import random
import socket
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

from atoll.__main__ import run as run_atoll
from atoll.organiser.data import pinning
from atoll.organiser.drafts import data_checks

PLAN_TARGET = 1.5
HOST_TARGET = 1.3


@dataclass
class Cost:
    seconds: float = 0.0
    data_seconds: float = 0.0


def write_chats(folder: Path, count: int) -> Path:
    generator = random.Random(0)
    path = folder / f"chats-{count}.jsonl"
    with path.open("w") as file:
        for number in range(count):
            code = generator.randrange(10 ** generator.randint(2, 20))
            question = {"role": "user", "content": f"What is the code of locker {number} in the hall?"}
            answer = {"role": "assistant", "content": f"The code is {code}."}
            file.write(json.dumps({"messages": [question, answer]}) + "\n")
    return path


def cpu_seconds() -> float:
    """Return the CPU time of this process and of its children that have ended."""
    return sum(os.times()[:4])


def cost_of(*words: object) -> Cost:
    """Run an atoll command."""
    cost = Cost()

    def timed(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            before = cpu_seconds()
            result = function(*arguments)
            cost.data_seconds += cpu_seconds() - before
            return result

        return call

    gc.collect()
    started = cpu_seconds()
    with (
        mock.patch.object(pinning, "survey_once", timed(vars(pinning)["survey_once"])),
        mock.patch.object(data_checks, "estimate_of", timed(vars(data_checks)["estimate_of"])),
        contextlib.redirect_stdout(io.StringIO()),
    ):
        code = run_atoll(list(map(str, words)))
    if code:
        raise SystemExit(f"atoll {words[0]} ended with code {code}")
    cost.seconds = cpu_seconds() - started
    return cost


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--small", type=int, default=5000, metavar="CHATS")
    parser.add_argument("--large", type=int, default=500_000, metavar="CHATS")
    parser.add_argument("--hosted", type=int, default=5000, metavar="CHATS")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", metavar="NAME")
    arguments = parser.parse_args()
    run = ["--model", arguments.model, "--lora", "8", "--data"]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        cost_of("plan", *run, write_chats(folder, 200))
        small = cost_of("plan", *run, write_chats(folder, arguments.small))
        large = cost_of("plan", *run, write_chats(folder, arguments.large))
        chats = write_chats(folder, arguments.hosted)
        one_pass = cost_of("data", "show", chats, "--model", arguments.model)
        with socket.create_server(("127.0.0.1", 0)) as free:
            listen = f"127.0.0.1:{free.getsockname()[1]}"
        server = ["--public-name", "127.0.0.1", "--listen", listen, "--http", "off", "--skip-check"]
        host = cost_of("host", *run, chats, *server, "--state", folder / "state", "--service", "systemd")
    print("| Command | Conversations | CPU time | Of it on the data |")
    print("| --- | --- | --- | --- |")
    for command, count, cost in (
        ("plan", arguments.small, small),
        ("plan", arguments.large, large),
        ("data show", arguments.hosted, one_pass),
        ("host", arguments.hosted, host),
    ):
        print(f"| `{command}` | {count:,} | {cost.seconds:.1f} s | {cost.data_seconds:.1f} s |")
    growth = large.seconds / small.seconds
    passes = host.data_seconds / one_pass.data_seconds
    print(f"plan: {growth:.2f} times as long (target {PLAN_TARGET}); host: {passes:.2f} passes (target {HOST_TARGET})")
    return int(growth > PLAN_TARGET or passes > HOST_TARGET)


if __name__ == "__main__":
    sys.exit(main())
