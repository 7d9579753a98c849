"""The ``atoll`` command. This module assembles the subcommands and turns errors into messages and exit codes.

Exit codes: 0 success, 1 bug, 2 usage, 3 manifest or config, 4 address or network, 5 data, 6 checkpoint or state folder,
7 resources (port, disk, device), 8 version, 130 Ctrl-C.
"""

import sys

from . import early, streams

streams.open_missing()
early.begin(sys.argv[1:])

import atexit
import contextlib
import datetime
import errno
import gc
import os
import platform
import signal
import threading
import traceback
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from . import __version__, hub_code, torch_kernels
from .cli import app as node_cli
from .cli.commands import bootstrap as bootstrap_cli
from .cli.commands import host as host_cli
from .cli.commands.completion import completion
from .cli.commands.env import env_app
from .cli.options.advice import fit_advice
from .cli.options.help import MORE
from .installation import how_to_update
from .node.reporting.command_warnings import begin_command, reworded_by
from .protocol.base.disk import temporary_home
from .protocol.base.errors import AtollError
from .protocol.base.failed_imports import explain_failed_import
from .protocol.base.host_limits import small_pools, thread_shortage
from .protocol.base.printable import printable
from .protocol.base.private_files import make_private_folder, private_opener
from .protocol.base.state_folder import state_home
from .suspension import suspend_children_too

# Newer versions of typer vendor click and older ones import it. A base class lookup finds the exception in both.
_ClickException: Any = next(c for c in typer.BadParameter.__mro__ if c.__name__ == "ClickException")

PEERS = *early.SERVICES, "helper"
"""The commands that pass weights around for days, and so must free reference cycles soon."""
OBJECTS_PER_COLLECTION = 50_000
"""Any other command mostly imports, and the collector would scan those lasting objects again and again."""

app = typer.Typer(
    name="atoll",
    no_args_is_help=False,
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="Exit codes: 0 done, 1 defect, 2 usage, 3 manifest or config, 4 address or network, 5 data, "
    "6 checkpoint or state folder, 7 resources, 8 version, 9 verification failed, 10 history incomplete, "
    "130 Ctrl-C.",
)


def _show_version(value: bool) -> None:
    if value:
        typer.echo(f"atoll {__version__}")
        raise typer.Exit()


@app.callback(invoke_without_command=True)
def _root(
    ctx: typer.Context,
    version: Annotated[
        bool, typer.Option("--version", "-V", callback=_show_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Train one neural network on unreliable machines that join and leave.

    New here? `atoll swarm` runs a whole swarm on this machine. To join a run, use `atoll node URL`. To start one,
    use `atoll host`.
    """
    if ctx.invoked_subcommand is None:
        typer.echo(ctx.get_help())


node_cli.register(app)
bootstrap_cli.register(app)
host_cli.register(app, bootstrap_cli.bootstrap)
app.command(short_help="Print a shell's completion script.", rich_help_panel=MORE)(completion)
app.add_typer(env_app, name="env", rich_help_panel=MORE)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the console script and exit the process with the documented exit code."""
    given = sys.argv[1:] if arguments is None else list(arguments)
    environment = dict(os.environ)
    try:
        if service := early.service(given):
            # A service exits at once until it installs its own handlers. Other commands clean up on KeyboardInterrupt.
            early.begin(given)
        else:
            early.remember()
        if given[:2] != ["env", "run"]:  # That command becomes the user's own program.
            os.environ.update(small_pools())
            hub_code.forbid()
            torch_kernels.use_built_in()
            # A library's lock, such as tqdm's, outlives the quick exit below. Python removes it, but calls it a leak.
            os.environ["PYTHONWARNINGS"] = os.environ.get("PYTHONWARNINGS", "") + ",ignore:resource_tracker"
        if early.command(given) not in PEERS:
            gc.set_threshold(OBJECTS_PER_COLLECTION)
        suspend_children_too()
        streams.be_lenient(unhurried=service)
        code = run(arguments, environment)
    except KeyboardInterrupt:  # Ctrl-C came before the command started, or came a second time.
        code = early.INTERRUPTED
    # The command has finished. A signal during interpreter shutdown must not change its exit code.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    # Skip the normal interpreter shutdown in three cases:
    # - A thread is still running. It is doing slow work that is no longer needed (compiling, evaluating), or it writes
    # a service's output, which streams.flush() waits for.
    # - torch is loaded. Unloading torch, hivemind and numba takes one to two seconds, or ten on a busy machine.
    # - The command was interrupted. If Ctrl-C came during an exec(), Python would end by that signal instead.
    threads = threading.active_count() > 1
    if threads or "torch" in sys.modules or code == early.INTERRUPTED:
        if not threads:
            atexit._run_exitfuncs()
        streams.flush()
        os._exit(code)
    streams.flush()
    gc.freeze()  # The shutdown would otherwise collect all modules, which takes a fifth of a short command's time.
    sys.exit(code)


def run(arguments: Sequence[str] | None = None, environment: Mapping[str, str] = os.environ) -> int:
    """Run one command and return its exit code. An error is printed as one line on standard error.

    ``environment`` is for a program of the user's that the command starts.
    """
    known: dict[str, Any] = {"state": None, "environment": environment}
    command = typer.main.get_command(app)
    fit = partial(fit_advice, command, sys.argv[1:] if arguments is None else arguments)
    try:
        begin_command()
        with reworded_by(fit):
            result = command.main(args=arguments, prog_name="atoll", standalone_mode=False, obj=known)
        streams.flush()
        return result if isinstance(result, int) and not isinstance(result, bool) else 0
    except AtollError as error:
        # The advice names local paths, so it is no part of the error, which other peers may get to see.
        lacks_advice = "update atoll" in str(error) and ". To update, " not in str(error)  # A follower quotes its node.
        advice = f". To update, {how_to_update()}" if lacks_advice else ""
        return _fail(fit(str(error)) + advice, error.exit_code)
    except _ClickException as error:
        if type(error).__name__ == "NoArgsIsHelpError":  # A bare `atoll manifest` prints its help.
            with contextlib.suppress(OSError):
                typer.echo(error.format_message())
            return int(error.exit_code)
        context = getattr(error, "ctx", None)
        hint = f" (see '{context.command_path} --help')" if context is not None else ""
        message = error.format_message()
        if "extra argument" in message and any(word.startswith("atoll:") for word in arguments or sys.argv):
            # The extra words may be the rest of an invitation that an email program has wrapped.
            message = "there are extra arguments; an address or invitation must be one word, without line breaks"
        return _fail(message + hint, error.exit_code)
    except KeyboardInterrupt, typer.Abort:
        return 130
    except BrokenPipeError, SystemExit:
        # The reader of our output has exited, as in `atoll status | head`. typer turns that into SystemExit, which no
        # command raises itself. Discard any further output.
        with contextlib.suppress(OSError):
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EROFS, errno.EDQUOT):
            what = "the disk is full" if error.errno != errno.EROFS else "the file system is read-only"
            return _fail(f"{what}: {error.filename or 'a file'} could not be written", 7)
        return _defect(error, known["state"])
    except MemoryError as error:
        return _fail(f"there is not enough memory for this command: {str(error) or 'none is left'}", 7)
    except Exception as error:
        return _defect(error, known["state"])


def _without_secrets(text: str) -> str:
    from .protocol.wire.ticket import without_secrets

    if any(word.startswith("--notif") for word in sys.argv):  # A URL may also stand in the wrong place.
        for word in sys.argv:
            if "://" in word and not word.startswith("hf://"):
                text = text.replace(word.removeprefix("--notify="), "URL")
    return without_secrets(text)


def _fail(message: str, code: int) -> int:
    with contextlib.suppress(OSError):
        print(f"atoll: error: {printable(_without_secrets(message))}", file=sys.stderr, flush=True)
    return code


def _defect(error: BaseException, state: Path | None) -> int:
    """Save the traceback of a bug to a file and tell the user its path. An error after Ctrl-C is not a bug."""
    if early.interrupted():
        return early.INTERRUPTED
    shortage = thread_shortage("".join(traceback.format_exception(error)))
    if shortage is not None:
        return _fail(shortage, 7)
    failed_import = explain_failed_import(error)
    if failed_import is not None:
        return _fail(failed_import, 7)
    text = _without_secrets(
        f"atoll {__version__}, Python {platform.python_version()}, {platform.platform()}\n"
        f"command: {' '.join(sys.argv[1:])}\n\n" + "".join(traceback.format_exception(error))
    )
    stamp = datetime.datetime.now().strftime("%Y%m%d-%H%M%S")
    for folder in _places(state):
        path = folder / f"crash-{stamp}-{os.getpid()}.txt"
        try:
            make_private_folder(folder)
            with open(path, "w", encoding="utf-8", errors="replace", opener=private_opener) as file:
                file.write(text)  # An error's message may quote the data.
        except OSError:
            continue
        return _fail(
            f"a defect in atoll ({type(error).__name__}: {error}); please report it with the details in {path}", 1
        )
    print(text, file=sys.stderr)
    return _fail(f"a defect in atoll ({type(error).__name__}: {error}); the details are shown above", 1)


def _places(state: Path | None) -> Iterator[Path]:
    """Yield the folders in which a crash report may be saved, in order of preference."""
    if state is not None:
        yield state
    with contextlib.suppress(AtollError):
        yield state_home()
    with contextlib.suppress(AtollError):
        yield temporary_home()


early.over()

if __name__ == "__main__":
    main()
