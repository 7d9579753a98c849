"""``atoll env``: adds packages to the Python environment that atoll runs in, and runs its programs."""

import os
import signal
import sysconfig
from typing import Annotated

import typer

from atoll.installation import own_program, with_own_programs
from atoll.protocol.base.errors import ResourceError, UsageError

env_app = typer.Typer(help="Add packages to atoll's Python environment, and run its programs.", no_args_is_help=True)


@env_app.command()
def install(
    packages: Annotated[list[str], typer.Argument(metavar="PACKAGE", help="A package, written as for pip.")],
) -> int:
    """Install packages beside atoll, without changing those that it has.

    A package comes in the version of atoll's lock, if that names one and you give no other.

    Examples:

      atoll env install wandb

      atoll env install lm-eval 'python-dateutil<3'
    """
    from atoll.installation import add_packages

    add_packages(packages)
    return 0


@env_app.command(context_settings={"allow_interspersed_args": False})
def run(
    command: Annotated[list[str], typer.Argument(metavar="COMMAND", help="The program and its arguments.")],
) -> int:
    """Run a program that is installed beside atoll.

    pipx and uv put only atoll itself on the PATH. The exit code is the program's.

    Examples:

      atoll env run hf auth login

      atoll env run python chat.py
    """
    program = own_program(command[0])
    if program is None:
        folder = sysconfig.get_path("scripts")
        raise UsageError(f"{folder} has no program {command[0]!r}; add its package with `atoll env install PACKAGE`")
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and the program would inherit that.
    try:
        os.execve(program, [program, *command[1:]], with_own_programs(os.environ))
    except OSError as error:
        raise ResourceError(f"cannot start {program}: {error.strerror}; install its package again") from None
