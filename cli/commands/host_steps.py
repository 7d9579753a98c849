"""Parses and prints for ``atoll host``. It is apart from :mod:`.host`, because ``--help`` must not import all this."""

import os
import shlex
import shutil
import sys
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import typer

from atoll.bootstrap.hosting import notifying
from atoll.bootstrap.hosting.folder import HostFolder
from atoll.bootstrap.hosting.options import HostOptions
from atoll.bootstrap.hosting.server import serve
from atoll.bootstrap.hosting.services.service_manager import service_warnings, windows_steps
from atoll.bootstrap.hosting.startup.changed_data import point_to_shared_text
from atoll.bootstrap.hosting.startup.launch import server_for, write_service
from atoll.bootstrap.hosting.startup.new_run import PlanDoesNotFit
from atoll.bootstrap.hosting.startup.next_run import with_earlier_options
from atoll.bootstrap.hosting.startup.privacy import releasing_link, store_link
from atoll.bootstrap.hosting.startup.steps import ReadyHost, prepared
from atoll.bootstrap.hosting.summary import paragraphs
from atoll.cli.options.arguments import print_json
from atoll.cli.options.inherited import as_words
from atoll.cli.options.stored_values import given_values
from atoll.node.hub.login import expiry_warning
from atoll.node.reporting.command_warnings import erase_progress, hand_over, print_warning
from atoll.node.reporting.terminal import wrap
from atoll.node.runtime.duties.stay_awake import staying_awake
from atoll.protocol.base import child_process
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.printable import harmless, repair_text
from atoll.protocol.base.shutdown import run_to_end
from atoll.protocol.base.state_folder import later_host_folders, state_home

from .data import reporting


class _Terminal:
    """The :class:`atoll.bootstrap.hosting.startup.context.CommandLine` of one call."""

    def __init__(self, ctx: typer.Context, *, is_json: bool) -> None:
        self._commands = ctx.find_root().command.commands  # type: ignore[attr-defined]
        self._is_json = is_json

    def say(self, line: str) -> None:
        line = harmless(repair_text(line), keep="")
        has_command = line.startswith(" ") or "`" in line  # A command stays whole, to be copied.
        if sys.stdout.isatty() and not has_command:
            line = wrap(line, shutil.get_terminal_size().columns)
        erase_progress()
        typer.echo(line, err=self._is_json)

    def announce(self, step: str) -> None:
        erase_progress()
        print(step, end="\r" if sys.stderr.isatty() else "\n", file=sys.stderr, flush=True)

    def show_result(self, fields: dict[str, Any], lines: Iterable[str]) -> None:
        if self._is_json:
            print_json(fields)
            return
        for line in lines:
            self.say(line)

    def showing_progress(self) -> AbstractContextManager[object]:
        return reporting()

    def flag(self, name: str) -> str:
        return next(parameter.opts[0] for parameter in self._commands["host"].params if parameter.name == name)

    def words(self, command: str, values: Mapping[str, object]) -> list[str]:
        return as_words(self._commands[command], values)

    def variables(self, command: str) -> set[str]:
        return {parameter.envvar for parameter in self._commands[command].params if parameter.envvar}


def run_host(ctx: typer.Context) -> int:
    """Carry out the command, and return its exit code."""
    given = with_earlier_options(HostOptions.read(given_values(ctx)))
    terminal = _Terminal(ctx, is_json=bool(given.call.json))
    folder = HostFolder(Path(given.call.state or state_home() / "host"))
    if not given.call.state:
        _warn_of_later_run(folder)
    if given.call.notify_test:  # It needs no lock, so it also works while the server is running.
        names = notifying.send_test(folder, given.call.notify)
        terminal.show_result({"receivers": names}, [f"{name} has accepted the message" for name in names])
        return 0

    ctx.obj["state"] = folder.path
    try:
        with prepared(folder, given, terminal) as ready:
            if given.call.service is not None:
                point_to_shared_text(ready.host)
                _write_service(ready, given.call.service, terminal)
                return 0
    except PlanDoesNotFit:
        return ResourceError.exit_code
    if ready.host.is_new and "torch" in sys.modules:
        _start_again(given, terminal)  # Signing has loaded the model, and the server must not keep its memory.
    point_to_shared_text(ready.host)  # The new process repeats all that comes before the restart.
    return _serve(ready, terminal)


def _warn_of_later_run(default: HostFolder) -> None:
    later = later_host_folders()
    if later:
        command = HostFolder(later[-1]).start_command
        print_warning(f"this command uses {default.path}; for the run in {later[-1].name}, use `{command}`")


def _start_again(given: HostOptions, terminal: _Terminal) -> None:
    sys.stdout.flush()
    sys.stderr.flush()
    hand_over()
    words = terminal.words("host", given.without_receivers())
    os.execv(sys.executable, child_process.command("atoll", "host", *words))


def _serve(ready: ReadyHost, terminal: _Terminal) -> int:
    def on_serving(served: dict[str, Any]) -> None:
        ready.host.remember()  # Only options that have worked are remembered.
        fields = ready.summary.fields(served)
        store_link(ready.host, ready.summary.secret, fields["url"])
        call = ready.host.given.call
        describe = ready.summary.lines if call.verbose else ready.summary.overview
        terminal.show_result(fields, [] if call.json else describe(fields))

    warning = expiry_warning()
    if warning:
        print_warning(warning)
    with staying_awake(print_warning), releasing_link(ready.host, ready.summary.manifest):
        return run_to_end(serve(server_for(ready), on_serving, print_warning), service=True)


def _write_service(ready: ReadyHost, kind: str, terminal: _Terminal) -> None:
    written = write_service(ready)
    for warning in service_warnings(kind):
        print_warning(warning)
    summary = ready.summary
    fields = {
        "run_id": summary.manifest.run_id.hex(),
        "state": str(summary.folder.path),
        "key": summary.key and str(summary.key),
        "file": str(written.file),
        "written": written.is_written,
        "start": written.start,
        "logs": written.logs,
    }
    blocks = []
    key = shlex.quote(str(ready.host.key_file))
    for status in summary.tuning, summary.audits:  # Nobody may read the service's log, which also says this.
        if status is not None:
            blocks += status.blocks("ADDRESS", key, is_brief=not ready.host.given.call.verbose)
    blocks.append([f"{written.outcome} To start the server:", written.start])
    blocks.append(["It then prints the page's URL and the volunteers' commands:", written.logs])
    if summary.secret is not None:
        file = shlex.quote(str(summary.folder.link.text))
        blocks.append(["The private link stays out of that log. To see it:", f"cat {file}"])
    blocks += windows_steps()
    terminal.show_result(fields, paragraphs(blocks))
