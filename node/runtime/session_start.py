"""Starts the session of a node or an observer: it locks the folder, connects, joins the run and opens the store."""

import asyncio
import contextlib
import importlib
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import atoll
from atoll.node.data.paths import Paths
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, read_model_table, to_toml
from atoll.node.models.data_config import DataConfig
from atoll.node.models.module_config import is_module, require_known_model
from atoll.node.reporting.join_diagnostics import report_join_failures
from atoll.protocol.base.errors import ManifestError, StateError, UsageError
from atoll.protocol.base.event_log import EVENT_FILE, EventLog
from atoll.protocol.base.host_limits import available_memory
from atoll.protocol.base.rates import UNCAPPED, Caps
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.base.state_folder import StateFolder, default_state
from atoll.protocol.libp2p.nat.forwarding import Forwarding, peer_ports
from atoll.protocol.libp2p.peers.peer_cache import PeerBook
from atoll.protocol.libp2p.peers.tcp_probe import naming_dropped_packets
from atoll.protocol.membership.admission import Role
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.client import wait_for_manifest
from atoll.protocol.sync.files import FileServer
from atoll.protocol.sync.server import serve_manifest
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.box import remember_box
from atoll.protocol.wire.identity import Ed25519Signer, open_identity
from atoll.protocol.wire.peer_records import RecordGate

from .names import public_name
from .server_moves import load_server_moves
from .session import (
    IDENTITY_FILE,
    MANIFEST_FILE,
    PhaseContext,
    Session,
    check_admitted,
    check_helping,
    data_in_phase,
    fetch_model_files,
    logging_failure,
    open_store,
    save_manifest,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from atoll.protocol.joining.joined_run import JoinedRun
    from atoll.protocol.libp2p.transport import HivemindTransport
    from atoll.protocol.phases.log import PhaseLog


@dataclass(frozen=True, kw_only=True)
class SessionOptions:
    """How a peer joins a run. The fields without a comment are the options of ``atoll node``."""

    address: str
    state: Path | None
    prefix: str = ""
    """What precedes the name of the default state folder."""
    listen: tuple[str, ...]
    announce: tuple[str, ...] = ()
    client_mode: bool = False
    upnp: bool = False
    caps: Caps = UNCAPPED
    seed: int | None = None
    timeout: float
    name: str | None = ""
    """It is shown while the run is paused. None derives it from the peer id."""
    data: Paths | None = None
    val_data: Paths | None = None
    needs_data: bool = True
    has_command: bool = False
    """Whether the volunteer's script trains, which only a run of ``atoll.create_run`` allows."""
    echo: Callable[[dict[str, Any]], None] | None = None
    """Receives every event."""
    role: Role = "member"
    """In a run with tickets, whether this peer takes one of its ticket's badges."""
    is_observer: bool = False
    """It keeps the peer from counting as a node while the run is paused."""
    box_pass: bytes = b""
    """With it, the peer joins on the strength of its box."""
    defers_model: bool = False
    """Whether the model is fetched only by :func:`.session.open_chain`."""
    check_stranger: Callable[[Manifest, Path], Awaitable[None]] | None = None
    """Gets the newest manifest and the state folder, before a node first asks for admission."""
    why_resting: Callable[[Manifest, Path], str] = lambda manifest, folder: ""
    """A stranger stays out of the line while this returns a reason."""
    awaits_extension: bool = False
    """Whether it stays in line when the run has finished, which otherwise raises ``RunOver``."""


@asynccontextmanager
async def start_session(options: SessionOptions) -> AsyncIterator[Session]:
    """Yield a session with the newest manifest that the run's peers know.

    If a step fails, its error is raised and the existing contents of the folder stay intact.
    """
    address = RunAddress.parse(options.address)
    folder = options.state if options.state is not None else default_state(address.run_id, options.prefix)
    async with contextlib.AsyncExitStack() as stack:
        locked = stack.enter_context(StateFolder(folder))
        signer, warning = open_identity(folder / IDENTITY_FILE)
        signer.box_pass = options.box_pass
        log = EventLog(folder / EVENT_FILE, signer.peer_id, echo=options.echo)
        stack.callback(log.close)
        start = _Start(options, address, folder, signer, log, stack)
        if warning is not None:
            start.warn(warning)
        await stack.enter_async_context(locked.mending(start.warn))
        log.write("looking", run=address.run_id, at=list(address.peers))
        with logging_failure(log):
            transport, phases = await start.connect()
            run = await start.join(transport, phases)
            session = await start.open_store(transport, run)
            session.state = locked
        yield session


@dataclass
class _Start:
    """The steps of :func:`start_session`. What they open stays open until ``stack`` is closed."""

    options: SessionOptions
    address: RunAddress
    folder: Path
    signer: Ed25519Signer
    log: EventLog
    stack: contextlib.AsyncExitStack
    has_saved_manifest: bool = False
    follows_page: bool = False

    def warn(self, message: str) -> None:
        self.log.write("warning", message=message)

    async def connect(self) -> tuple[HivemindTransport, PhaseLog]:
        """Return the transport, and the run's first manifest with the changes that the folder has."""
        # The import takes seconds, so it runs in a thread to keep Ctrl-C responsive.
        await run_in_thread(partial(importlib.import_module, "atoll.protocol.libp2p.transport"))
        from atoll.protocol.phases.log import PhaseLog

        address, signer, timeout = self.address, self.signer, self.options.timeout
        first = _saved_manifest(self.folder, address.run_id)
        self.has_saved_manifest = first is not None
        phases = None if first is None else PhaseLog(first, signer)
        gate = RecordGate(address.run_id, signer)
        # A banned node still publishes that it leaves, which its own gate must not report as invalid.
        gate.admits = lambda peer: phases is None or phases.admits(peer, gate.passes) or peer == signer.peer_id
        remember_box(gate.passes, address.run_id, signer.peer_id, self.options.box_pass, lambda box: True)
        transport = await self._open_transport(gate)
        if first is None:
            await transport.wait_joined(timeout)
            async with naming_dropped_packets(address.peers):
                first = await wait_for_manifest(transport, address, timeout, self.options.box_pass)
        transport.add_runs(chain.run_id for chain in first.chains)
        phases = PhaseLog(first, signer)
        with contextlib.suppress(OSError):
            phases = PhaseLog.read(self.folder, first, signer)
        return transport, phases

    async def _open_transport(self, gate: RecordGate) -> HivemindTransport:
        from atoll.protocol.libp2p.transport import HivemindTransport

        options, address, folder, stack = self.options, self.address, self.folder, self.stack
        # The folders of a box's further nodes are inside that of its first.
        moves = load_server_moves(address, [folder, folder.parent] if options.box_pass else [folder])
        often, known = PeerBook(folder).seeds()
        transport = await HivemindTransport.create(
            identity_path=folder / IDENTITY_FILE,
            run_id=address.run_id,
            listen=list(options.listen),
            announce=list(options.announce) or None,
            seeds=[*address.peers, *often],
            known=known,
            validator=gate,
            client_mode=options.client_mode,
            seed=options.seed,
            threads=2,
            require_seed=False,
            caps=options.caps,
            reserves_relays=not options.announce,
        )
        stack.push_async_callback(transport.close)
        if options.upnp:  # The reachability check then finds the open port and the outside address.
            forwarding = Forwarding(peer_ports(transport.bound(), options.announce), transport.peer_id)
            await stack.enter_async_context(forwarding.kept(self._warn_of_router))
        # With a saved manifest the node starts without the network, so this task may outlive the setup.
        looking = report_join_failures(transport, lambda reasons: self.log.write("unreached", reasons=dict(reasons)))
        stack.callback(asyncio.create_task(looking).cancel)
        if moves is not None:
            self.follows_page = True
            stack.callback(asyncio.create_task(moves.follow(transport, self.warn)).cancel)
        return transport

    def _warn_of_router(self, cause: str) -> None:
        self.warn(f"--upnp: {cause}. Until then, other nodes connect through the run's relay, if any")

    def _data_of(self, manifest: Manifest) -> DataConfig:
        return data_in_phase(manifest, self.options.data, self.options.val_data)

    async def join(self, transport: HivemindTransport, phases: PhaseLog) -> JoinedRun:
        """Join the run. Local mistakes are reported first, so that they do not use up a ticket."""
        from atoll.protocol.joining.joined_run import Application, join_run
        from atoll.protocol.phases.disks import FolderDisks

        options, folder, first = self.options, self.folder, phases.first
        read_model_table(first.model)
        if options.has_command and not is_module(first.model):
            raise UsageError(f"atoll trains the model of the run {first.name} itself; leave out -- and the command")
        if options.needs_data:
            require_known_model(first.model)
            if first.data.get("source") == "private":
                self._data_of(first)  # No later phase can help here.
        if not self.has_saved_manifest and (folder / "store").exists():
            with open_store(folder, first, self.log):
                pass  # This rejects the folder of another run, before anything is written.
        check = options.check_stranger
        application = Application(
            self.address.invitation,
            options.timeout,
            None if check is None else lambda manifest: check(manifest, folder),
            lambda manifest: options.why_resting(manifest, folder),
            options.awaits_extension,
            is_returning=self.has_saved_manifest,
        )
        role: Role = "observer" if options.is_observer and options.role == "member" else options.role
        servers, disks = self.address.peer_ids, FolderDisks(folder)
        joining = join_run(transport, self.signer, phases, role, servers, disks, self.log.write, application)
        return await self.stack.enter_async_context(joining)

    async def open_store(self, transport: HivemindTransport, run: JoinedRun) -> Session:
        """Open the store, serve the run's manifest and files, and fetch the model unless that is deferred."""
        options, folder, log = self.options, self.folder, self.log
        first, manifest = run.phases.first, run.phases.newest.manifest
        check_admitted(manifest, self.signer.peer_id, folder, transport.passes)
        if not manifest.phase or manifest.round.helpers:  # A later phase that takes no helpers is waited out.
            check_helping(manifest, options.caps, free=available_memory())
        reads_data = options.needs_data and not manifest.is_outdated
        data = self._data_of(manifest) if reads_data else DataConfig.from_table(manifest.data)
        await serve_manifest(transport, to_toml(first).encode())
        store = self.stack.enter_context(open_store(folder, first if first.stage_manifests else manifest, log))
        if not self.has_saved_manifest:
            save_manifest(folder, first, log)
        files = FileServer(transport, run.admits)
        await files.start()
        model, inner = read_model_table(first.model), InnerConfig.from_table(manifest.inner)
        session = Session(
            folder,
            first.run_id,
            manifest,
            model,
            data,
            inner,
            self.signer,
            transport,
            store,
            log,
            files,
            phase_context=self._phase_context(transport, run),
            role=options.role,
            run=run,
            follows_page=self.follows_page,
        )
        if manifest.stage_manifests:  # A peer may need only a part of the model, which open_chain fetches.
            session.store = self.stack.enter_context(open_store(folder, manifest.chains[0], log))
        elif not options.defers_model:
            await fetch_model_files(session, self.address.peer_ids, options.timeout)
        return session

    def _phase_context(self, transport: HivemindTransport, run: JoinedRun) -> PhaseContext:
        from atoll.protocol.phases.follower import PhaseFollower

        options = self.options
        assert run.disks is not None
        follower = PhaseFollower(
            run.gossip,
            self.signer,
            run.disks,
            initial=lambda chain: spec_of(read_model_table(chain.model)).initial(),
            name=public_name(self.signer.peer_id) if options.name is None else options.name,
            version=atoll.__version__,
            is_observer=options.is_observer,
            is_reachable=not options.client_mode,
        )
        return PhaseContext(follower, transport, self._data_of if options.needs_data else None, options.timeout)


def _saved_manifest(folder: Path, run_id: bytes) -> Manifest | None:
    """Return the manifest that a previous start saved, if it is valid and belongs to this run.

    Raises:
        StateError: The folder belongs to another run, whose first store may be gone.
    """
    try:
        manifest = Manifest.load(folder / MANIFEST_FILE)
        manifest.check_signature()
    except ManifestError:
        return None
    if manifest.run_id != run_id:
        raise StateError(
            f"{folder} belongs to another run ({manifest.name}, {manifest.run_id.hex()[:12]}…); choose another folder "
            "with --state"
        )
    return manifest
