"""``atoll node ADDRESS -- COMMAND``: finds the command among the arguments, and checks that the options suit it."""

import os
import re
import shutil
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

import typer
from typer.core import TyperCommand

from atoll.installation import with_own_programs
from atoll.node.reporting.console import LogStyle
from atoll.node.runtime.joining import names_run
from atoll.node.runtime.options import LoopCommand
from atoll.protocol.base.errors import UsageError

_WORDS = "atoll.script"
_REFUSED = {
    "the script chooses its devices and processes": (
        "device", "threads", "encode", "compile", "device_memory", "precision", "gpus", "processes", "nnodes",
        "node_rank", "rdzv_endpoint", "rdzv_id", "rdzv_timeout",
    ),
    "the script loads its own data": ("data", "val_data", "data_cache"),
    "atoll does not know how much memory the script needs": ("offload", "skip_check"),
    "a model of your own has no stages": ("stage",),
    "the script belongs to this run, and not to the next": ("follow",),
}  # fmt: skip
"""The parameters of ``atoll node`` that cannot apply to a command, by the reason."""


class NodeCommand(TyperCommand):
    """Takes the words after ``--`` as a command.

    Other extra words are never run, because they may be the rest of an invitation that an email program has wrapped.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if "--" in args:
            end = args.index("--")
            words = args[end + 1 :]
            if not (words and names_run(words[0])):  # As usual, the address may follow the end of the options.
                ctx.meta[_WORDS] = tuple(words)
                args = args[:end]
        elif script := _script_in(args):
            raise UsageError(f"put -- before the command, as in `atoll node ADDRESS -- python {script}`")
        return super().parse_args(ctx, args)


def given_command(ctx: typer.Context, defaults: Mapping[str, Any]) -> LoopCommand | None:
    """Return the command after ``--``, if there is one. Raises :class:`UsageError` if the node cannot run it."""
    words = ctx.meta.get(_WORDS)
    if words is None:
        return None
    if not words:
        raise UsageError("no command follows --; write it as in `atoll node ADDRESS -- python train.py`")
    for reason, names in _REFUSED.items():
        for name in names:
            if ctx.params[name] not in (defaults[name], (), []):
                raise UsageError(f"{_spelled(ctx, name)} does not apply to a command, because {reason}; leave it out")
    environment = dict(ctx.obj.get("environment", os.environ))
    # After pipx, the `python` on the PATH cannot import atoll, and any command may call it, as `bash run.sh` does.
    # A Python that is named by its path keeps the user's PATH, which may have the programs of its environment.
    is_chosen_python = os.sep in words[0] and _is_python(words[0])
    if not is_chosen_python:
        environment = with_own_programs(environment)
    if shutil.which(words[0], path=environment.get("PATH")) is None:
        raise UsageError(
            f"there is no program {words[0]!r} to run; give its path. A Python file needs `python` before it, and the "
            "node's options go before --"
        )
    script = _script_in(words[:2])
    if script and not os.path.exists(script):  # A service would otherwise fail where nobody looks.
        raise UsageError(
            f"there is no file {os.path.abspath(script)}; get the script that the run's page names, and start the node "
            "in its folder"
        )
    return LoopCommand(words, environment, keeps_off_stdout=ctx.params["log"] == LogStyle.json)


def _is_python(program: str) -> bool:
    return re.fullmatch(r"python[\d.]*", os.path.basename(program)) is not None


def _script_in(words: Sequence[str]) -> str | None:
    """Return the file of the first ``python FILE.py`` among these words."""
    for program, file in pairwise(words):
        if _is_python(program) and re.fullmatch(r"[^-].*\.py", file):
            return file
    return None


def _spelled(ctx: typer.Context, name: str) -> str:
    """Return an option as the user has given it: as a flag or as a variable."""
    parameter = next(parameter for parameter in ctx.command.params if parameter.name == name)
    if getattr(ctx.get_parameter_source(name), "name", "") == "ENVIRONMENT":
        return str(parameter.envvar)
    return parameter.secondary_opts[0] if ctx.params[name] is False else parameter.opts[0]
