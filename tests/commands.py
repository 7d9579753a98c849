"""What the commands that strike swarms have in common: how faults are named, and how they end when told to."""

import argparse
import signal
import sys
from collections.abc import Callable, Sequence
from typing import NoReturn

from atoll.early import INTERRUPTED
from atoll.protocol.base.errors import ManifestError


def add_faults(parser: argparse.ArgumentParser, usual: Sequence[str], named: Sequence[str]) -> None:
    """The option ``--faults``. usual: kinds that strike by default; named: those that do only when they are named."""

    def kinds(text: str) -> list[str]:
        found = [kind for word in text.split(",") if word for kind in (usual if word == "all" else [word])]
        if unknown := [kind for kind in found if kind not in (*usual, *named)]:
            known = ", ".join((*usual, *named))
            raise argparse.ArgumentTypeError(f"unknown kinds of fault: {', '.join(unknown)}; known: {known}")
        return found

    parser.add_argument(
        "--faults",
        type=kinds,
        default=list(usual),
        help=f"comma-separated kinds, empty for none: {','.join(usual)} (or all, for these); and, only when named: "
        f"{','.join(named)}",
    )


def run_command(main: Callable[[], int]) -> NoReturn:
    """End the process with the exit code of ``main``. After SIGTERM it cleans up as after Ctrl-C, and options that make
    no manifest are told without a traceback."""

    def interrupt(*_: object) -> None:
        signal.signal(signal.SIGTERM, lambda *_: None)  # timeout sends two; the second would end the cleaning up
        raise KeyboardInterrupt

    signal.signal(signal.SIGTERM, interrupt)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except ManifestError as error:
        print(f"these options make no run: {error}", file=sys.stderr)
        sys.exit(2)
