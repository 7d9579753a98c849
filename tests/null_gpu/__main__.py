"""Runs the checks of the null GPU on each kind of card, or else Python with the arguments after `--`."""

import argparse
import os
import subprocess
import sys

from . import HERE, MEBIBYTES, environment, why_unavailable


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.null_gpu", description=__doc__)
    parser.add_argument("--sm", type=int, choices=MEBIBYTES, action="append", help="the card's compute capability")
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="select checks as pytest does")
    parser.add_argument("arguments", nargs="*", help="for example: -- -m bench.step.null_gpu")
    options = parser.parse_args()
    why = why_unavailable()
    if why:
        parser.error(why)
    # The libraries of the CUDA build have warnings of their own, which the project's list does not know.
    checks = [
        "-m",
        "pytest",
        "-qrfEP",
        "-pno:logging",
        "--tb=short",
        "-o",
        "filterwarnings=",
        "-k",
        options.k,
        str(HERE / "checks.py"),
    ]
    codes = []
    for capability in options.sm or ([86] if options.arguments else MEBIBYTES):
        print(f"On the null GPU with sm_{capability}:", file=sys.stderr, flush=True)
        command = [sys.executable, *(options.arguments or checks)]
        codes.append(subprocess.call(command, env=os.environ | environment(capability)))
    return next(filter(None, codes), 0)


if __name__ == "__main__":
    sys.exit(main())
