"""Runs a server's bootstrap peer and its observer, each as the command that an organiser could start by hand."""

import asyncio
import contextlib
import json
import logging
import subprocess
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from atoll.bootstrap.monitor.server_traffic import ServerLimits, write_limits
from atoll.node.reporting.events import last_event
from atoll.protocol.base.child_process import ChildFailed, command, exit_text, keep_running, tail
from atoll.protocol.base.disk import temporary_folder
from atoll.protocol.base.errors import AtollError, ResourceError, UsageError
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.base.processes import LAST_LINES_WITHIN, Program, stop
from atoll.protocol.base.state_folder import OBSERVER_FOLDER
from atoll.protocol.phases.log import FILE, FOLDER, PhaseLog
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.signed_manifest import load_signed
from atoll.protocol.status.attendance.record import RunDate, write_date
from atoll.protocol.status.results.answers import ANSWERS_FILE, PROMPTS_FILE
from atoll.protocol.wire.address import Multiaddr, RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.ticket import without_secrets

from .folder import HostFolder
from .observer_lines import show_observer
from .tuning.adviser import keep_advising, tune_command
from .tuning.tuner import Dates, Outcome, Request, Tuner
from .upgrading import Attempt, Result, Upgrader

log = logging.getLogger(__name__)

LEAVE_WITHIN = 12.0
"""Seconds for a process to end after SIGTERM."""
RESTART_AFTER = (10.0, 1800.0)
"""The least and the most seconds before an observer that has failed is started again."""
TICKET_SECONDS = 10 * 365 * 86400.0
"""How long the observer's ticket lasts."""
TICKET_TIMEOUT = 20.0
"""The seconds for the bootstrap peer to answer when that ticket is issued."""
LOOK_EVERY = 2.0
PLAN_WITHIN = 300.0
"""The seconds after which a planner that has not finished is stopped."""
OBSERVER_NICENESS = 5
"""Audits can use every core, and must not delay the server's averaging."""
HALTS = "pause", "stop"
"""The kinds of transition that give an observer nothing new to evaluate."""


@dataclass(frozen=True)
class Server:
    """What :func:`serve` starts."""

    folder: HostFolder
    bootstrap: Sequence[str]
    """The options of ``atoll bootstrap``."""
    observer: Sequence[str] | None
    """The options of ``atoll observe``, or None to run none."""
    environment: Mapping[str, str]
    local: Multiaddr
    """Where this machine reaches the bootstrap peer, because its router may not loop the public address back."""
    has_tickets: bool
    key: Path | None
    """The owner's key, if it is on this machine."""
    on_advice: Callable[[str], None] | None = None
    """Prints a line of advice. It is None if ``atoll run tune`` cannot change the run."""
    dates: Dates | None = None
    may_tune: bool = True
    """Whether it uses a permission to tune the run, if it has one."""
    stated: RunDate | None = None
    """What its monitor and its planner are told. It is None for a second server, which asks the first."""
    limits: ServerLimits | None = None
    traffic_words: Sequence[str] = ()
    """The options that give its planner the traffic budgets."""
    upgrader: Upgrader | None = None
    """It is None unless the run was outdated when the server started."""

    def dates_in(self, phase: Phase) -> Dates | None:
        """Return the run's dates, which the owner can move while the server runs."""
        until = None if self.stated is None else self.stated.in_force(phase.manifest.tuning.until)
        if until is None:
            return self.dates
        if self.dates is not None:
            return Dates(self.dates.since, until)
        return Dates(min((later.transition.time for later in phase.line if later.transition), default=until), until)


async def serve(server: Server, on_serving: Callable[[dict[str, Any]], None], warn: Callable[[str], None]) -> int:
    """Run the server until it is cancelled or its bootstrap peer fails, and return that peer's exit code.

    Args:
        server: What to start.
        on_serving: Receives the output of ``atoll bootstrap --json``.
        warn: Prints a warning.

    Raises:
        ResourceError: Another process has stopped or killed the bootstrap peer, which never finishes by itself.
    """
    if server.stated is not None:
        write_date(server.folder.path, server.stated)
    if server.limits is not None:
        write_limits(server.folder.path, server.limits)
    async with _running(server, ["bootstrap", "--json", *server.bootstrap], subprocess.PIPE) as bootstrap:
        assert bootstrap.stdout is not None
        if line := await bootstrap.stdout.readline():
            fields = json.loads(line)
            address = RunAddress.parse(fields["address"]).with_peers([str(server.local.at(fields["peer"]))])
            if server.observer is not None:
                await _invite_observer(server, address, warn)
            on_serving(fields)
            duties = [asyncio.create_task(_observe(server, address, warn))]
            if server.upgrader is not None:
                attempt = partial(_upgrade_once, server, address)
                upgrading = server.upgrader.run(fields["address"], _StoredPhases(server.folder).newest, attempt)
                duties.append(asyncio.create_task(upgrading))
            if server.on_advice is not None:
                duties.append(asyncio.create_task(_advise(server, address, fields["address"], server.on_advice)))
            try:
                await bootstrap.wait()
            finally:
                for duty in duties:
                    duty.cancel()
                for duty in duties:
                    with contextlib.suppress(asyncio.CancelledError):
                        await duty
        code = await bootstrap.wait()
        if code <= 0:
            raise ResourceError(
                f"the server's main process {_cause(code)}; start `{server.folder.start_command}` again"
            )
        return code


async def _invite_observer(server: Server, address: RunAddress, warn: Callable[[str], None]) -> None:
    """In a run with tickets, issue one for the observer while the owner's key is here."""
    if not server.has_tickets or server.key is None or server.folder.invitation.exists():
        return
    from atoll.organiser.tickets import open_office

    try:
        with temporary_folder("atoll-ticket-") as scratch:
            opening = open_office(str(address), server.key, scratch, TICKET_TIMEOUT, quiet=True, with_names=False)
            async with opening as office:
                row = await office.issue(uses=1, seconds=TICKET_SECONDS, label="observer")
    except AtollError as error:
        warn(f"the observer got no invitation: {error}; start `{server.folder.start_command}` again")
    else:
        server.folder.write(server.folder.invitation.name, f"{row['invitation']}\n")


async def _observe(server: Server, address: RunAddress, warn: Callable[[str], None]) -> None:
    """Keep an observer running. Nothing that happens to it disturbs the bootstrap peer."""
    folder = server.folder
    while server.observer is not None:
        await _until(lambda: not server.has_tickets or folder.can_invite_observer)
        await _until(lambda: last_event(folder.path / EVENT_FILE, ["state"]).get("state") != "waiting")
        new_work = _NewWork(folder)
        run_once = partial(_observe_once, server, address)
        await keep_running(run_once, RESTART_AFTER, lambda message: warn(f"{message}; --no-observer turns it off"))
        await _until(new_work.has_come)


async def _observe_once(server: Server, address: RunAddress) -> str | None:
    """Run one observer. Return None if it reports that the run is over, and otherwise how it has ended."""
    try:
        server.folder.give_observer_identity()
        invitation = server.folder.own_invitation(address.run_id) if server.has_tickets else None
        text = RunAddress(address.run_id, address.peers, invitation).with_secret()
        file = server.folder.write(f"{OBSERVER_FOLDER}/address", f"{text}\n")
        earlier = last_event(file.parent / EVENT_FILE, ["exit"])
        words = ["observe", f"@{file}", f"--state={file.parent}", "--log=json", *(server.observer or ())]
        async with _running(server, words, subprocess.PIPE, subprocess.STDOUT, niceness=OBSERVER_NICENESS) as process:
            assert process.stdout is not None
            showing = asyncio.create_task(show_observer(process.stdout))
            try:
                code = await process.wait()
                await asyncio.wait([showing], timeout=LAST_LINES_WITHIN)
            finally:
                showing.cancel()
    except AtollError as error:
        return f"the observer cannot start: {error}"
    report = last_event(file.parent / EVENT_FILE, ["exit"])
    # SIGTERM also gives exit code 0, so only a new report shows that the observer has finished.
    if report != earlier and report.get("finished"):
        return None
    return f"the observer {_cause(code)}"


async def _advise(server: Server, address: RunAddress, shown: str, say: Callable[[str], None]) -> None:
    """Keep looking at the run, and tune it if the server may. ``shown`` is the address for the organiser."""
    folder = server.folder
    phases = _StoredPhases(folder)
    await _until(lambda: not phases.newest().needs_upgrade)  # Until then, nobody trains and nothing can be tuned.
    apply = partial(_tune_once, server, address)

    def dates() -> Dates | None:
        return server.dates_in(phases.newest())

    tuner = Tuner(folder.path, folder.peer_id(), phases.newest, apply, say, dates=dates, is_wanted=server.may_tune)

    async def plan() -> bytes:
        has_list = phases.newest().manifest.access.admit == "list"
        identity = [f"--key={folder.identity}"] if has_list else []
        return await _plan_once(server, address, [*identity, *server.traffic_words, *tuner.plan_options()])

    await keep_advising(folder.path, plan, tune_command(shown, server.key, server.traffic_words), say, tuner)


class _StoredPhases:
    """Follows the phases that the bootstrap peer stores."""

    def __init__(self, folder: HostFolder) -> None:
        self._file = folder.path / FOLDER / FILE
        self._log = PhaseLog(load_signed(folder.manifest), Ed25519Signer.generate())
        self._read_at = 0

    def newest(self) -> Phase:
        if (written := _written(self._file)) != self._read_at:
            with contextlib.suppress(OSError):  # The bootstrap peer reports and mends its folder.
                self._log.load(self._file.read_bytes())
                self._read_at = written
        return self._log.newest


def _entry(server: Server, address: RunAddress) -> str:
    """Return the argument with which the server's commands get into the run. Raises :class:`AtollError`."""
    folder = server.folder
    invitation = folder.own_invitation(address.run_id, is_reading=True) if server.has_tickets else None
    if server.has_tickets and invitation is None:
        raise UsageError(f"the server has no invitation; save one as {folder.guest_invitation}")
    text = RunAddress(address.run_id, address.peers, invitation).with_secret()
    return f"@{folder.write('planner-address', text)}"


async def _plan_once(server: Server, address: RunAddress, options: Sequence[str] = ()) -> bytes:
    """Return the JSON of the planner for the live run. It raises the errors of :func:`_output`."""
    return await _output(server, ["plan", _entry(server, address), *options, "--json"])


async def _tune_once(server: Server, address: RunAddress, request: Request) -> Outcome:
    try:
        words = [_entry(server, address), str(server.folder.identity), msgspec.json.encode(request).decode()]
        return msgspec.json.decode(await _output(server, words, "atoll.bootstrap.hosting.tuning.retune"), type=Outcome)
    except AtollError as error:
        return Outcome("failed", str(error))
    except ChildFailed as error:
        return Outcome("failed", f"the process that makes the change {error}")
    except msgspec.DecodeError as error:
        return Outcome("failed", f"the process that makes the change gave an unreadable answer: {error}")


async def _upgrade_once(server: Server, address: RunAddress, attempt: Attempt) -> Result:
    words = [str(address), str(server.key), str(server.folder.path), json.dumps(msgspec.to_builtins(attempt))]
    try:
        output = await _output(server, words, "atoll.bootstrap.hosting.upgrade_attempt", may_take_hours=True)
        return msgspec.convert(json.loads(output), Result)
    except AtollError as error:
        return Result("failed", [str(error)])
    except ChildFailed as error:
        return Result("failed", [f"the process that upgrades it {error}"])
    except ValueError as error:
        return Result("failed", [f"the process that upgrades it gave an unreadable answer: {error}"])


async def _output(
    server: Server, words: Sequence[str], module: str = "atoll", *, may_take_hours: bool = False
) -> bytes:
    """Run a child to its end, and return the JSON object that it prints. One that reads the data ``may_take_hours``.

    Raises:
        AtollError: The child could not start, or has reported an ordinary error, such as a run without peers.
        ChildFailed: It has crashed, was killed or took too long.
    """
    async with _running(server, words, subprocess.PIPE, subprocess.PIPE, module) as process:
        assert process.stdout is not None
        try:
            # If wait_for is cancelled, it leaves the result of gather unread, and asyncio prints a traceback.
            async with asyncio.timeout(None if may_take_hours else PLAN_WITHIN):
                output, errors, code = await asyncio.gather(process.stdout.read(), tail(process.stderr), process.wait())
        except TimeoutError:
            raise ChildFailed(f"did not answer within {PLAN_WITHIN:.0f} s") from None
    log.debug("%s %s ended with code %d. %s", module, words[0], code, errors)
    if output.rstrip().endswith(b"}"):  # A change has been made, even if its process then fails to clean up.
        return output
    errors = without_secrets(errors)
    _, marker, message = errors.rpartition("atoll: error: ")
    if marker and code > 1:  # 1 is the exit code of a defect.
        raise AtollError(message.splitlines()[0])
    raise ChildFailed(exit_text(code, errors))


def _cause(code: int) -> str:
    return exit_text(code, "") if code else "was stopped by another process"


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - other processes write these files
        await asyncio.sleep(LOOK_EVERY)


class _NewWork:
    """Tells whether an observer that has finished is needed again. Create it before that observer starts."""

    def __init__(self, folder: HostFolder) -> None:
        self._folder = folder
        self._observer = folder.path / OBSERVER_FOLDER
        self._prompts_written = _written(self._observer / PROMPTS_FILE)
        self._phases_written = 0

    def has_come(self) -> bool:
        return self._has_new_prompts() or self._has_run_continued()

    def _has_new_prompts(self) -> bool:
        written = _written(self._observer / PROMPTS_FILE)
        return written != self._prompts_written and written > _written(self._observer / ANSWERS_FILE)

    def _has_run_continued(self) -> bool:
        """The file of the phases also changes with a stop, the run's end and an announcement, so it has to be read."""
        written = _written(self._folder.path / FOLDER / FILE)
        if written == self._phases_written:
            return False
        try:
            log = PhaseLog.read(self._folder.path, load_signed(self._folder.manifest), Ed25519Signer.generate())
        except AtollError, OSError:  # The bootstrap peer reports and mends its folder.
            return False
        self._phases_written = written
        last_phase = last_event(self._observer / EVENT_FILE, ["exit"]).get("last_phase", 0)
        later = [phase.transition for phase in log.phases[last_phase + 1 :]]
        return any(transition is not None and transition.kind not in HALTS for transition in later)


def _written(file: Path) -> int:
    with contextlib.suppress(OSError):
        return file.stat().st_mtime_ns
    return 0


@contextlib.asynccontextmanager
async def _running(
    server: Server,
    words: Sequence[str],
    output: int,
    errors: int | None = None,
    module: str = "atoll",
    niceness: int = 0,
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run an atoll command during the block."""
    program = Program(command(module, *words), stdout=output, stderr=errors, env=server.environment, niceness=niceness)
    try:
        process = await program.start()
    except OSError as error:
        raise ResourceError(f"`atoll {words[0]}` could not be started: {error.strerror or error}") from None
    try:
        yield process
    finally:
        await stop(process, LEAVE_WITHIN)
