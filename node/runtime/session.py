"""What a process has open for one run: its state folder, identity, network, manifest and store."""

import asyncio
import contextlib
import math
import os
import shlex
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import atoll
from atoll.node.data.paths import Paths, absolute, as_list, join_paths
from atoll.node.models.config import AnyModelConfig, InnerConfig, read_model_table, to_toml
from atoll.node.models.data_config import DataConfig
from atoll.node.models.files import served_digests, stored
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import (
    AtollError,
    DataError,
    NetworkError,
    ResourceError,
    RunOver,
    UsageError,
)
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.failed_imports import explain_failed_import
from atoll.protocol.base.filesystem import set_aside
from atoll.protocol.base.rates import Caps
from atoll.protocol.base.shutdown import ending
from atoll.protocol.base.state_folder import StateFolder
from atoll.protocol.base.units import human_bytes
from atoll.protocol.base.vectors import Floats, Vectors
from atoll.protocol.base.vectors import Role as VectorRole
from atoll.protocol.membership.admission import Role
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase, check_not_banned
from atoll.protocol.sync.files import FileServer
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.passes import Passes

from .fetching.model_download import fetch_config, fetch_model

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from atoll.protocol.audit.keeper import AuditKeeper
    from atoll.protocol.chains.transports import StageNetwork
    from atoll.protocol.diloco.global_state import GlobalState
    from atoll.protocol.engine.peer import Peer
    from atoll.protocol.joining.joined_run import JoinedRun
    from atoll.protocol.libp2p.transport import HivemindTransport
    from atoll.protocol.phases.follower import PhaseFollower
    from atoll.protocol.phases.log import PhaseLog
    from atoll.protocol.storage.store import Store
    from atoll.protocol.wire.cursor import Cursor
    from atoll.protocol.wire.transport import PeerId

IDENTITY_FILE = "identity.key"
MANIFEST_FILE = "manifest.toml"


@dataclass
class PhaseContext:
    """What stays when the organiser changes the run's settings. A session shares it with those of its chains."""

    follower: PhaseFollower
    transport: HivemindTransport
    """The transport of the phase that is running."""
    data_of: Callable[[Manifest], DataConfig] | None
    """Returns a phase's data with this machine's paths. It is None for a peer that reads no data."""
    timeout: float = 60.0
    """Seconds without progress after which a file counts as unavailable."""
    models: list[AnyModelConfig] = field(default_factory=list)
    """The models and stages whose files this process has fetched."""
    is_reachable: bool = True
    """The result of the last reachability check, with which the next phase starts."""


@dataclass
class Session:
    """An open state folder and the services that a peer needs. :mod:`.session_start` creates it.

    A chain is the log of commits of the model, or of one pipeline stage. :func:`open_chain` returns a copy of the
    session with one chain's run id, manifest, model, transport and store. A phase is a period with fixed settings, and
    :class:`.session_phases.SessionPhases` gives it the manifest, data and store of each phase in turn.
    """

    folder: Path
    run_id: bytes
    manifest: Manifest
    model: AnyModelConfig
    data: DataConfig
    inner: InnerConfig
    signer: Ed25519Signer
    transport: HivemindTransport
    store: Store
    """The whole run's session has the store of the first chain."""
    log: EventLog
    files: FileServer | None = None
    """Serves the files that the manifest pins to other peers."""
    stage: int = 0
    """The number of the chain to which this session is narrowed."""
    chains: list[Session] = field(default_factory=list)
    """The sessions of the chains that are open now. The list changes, as when a node moves to another stage."""
    phase_context: PhaseContext = field(kw_only=True)
    base: Callable[[], Floats | GlobalState] | None = None
    """For a chain of a later phase, reads the state from which it starts."""

    role: Role = "member"
    """A guest only reads the run, and computes nothing with its model."""

    state: StateFolder | None = None
    """The locked folder, which restores files that disappear."""
    run: JoinedRun | None = None
    """Only a session that was put together by hand has none."""
    auditing: Callable[[Peer], contextlib.AbstractAsyncContextManager[None]] | None = None
    """Wraps a peer's run, and audits the members meanwhile if the phase names this peer."""
    follows_page: bool = False
    """Whether the peer knows the run's page, at which it finds a server that has moved."""
    _peer: weakref.ref[Peer] | None = None

    def cursor(self) -> int | Cursor | None:
        """Return the data position of the chain whose peer runs in this session, if there is one."""
        peer = None if self._peer is None else self._peer()
        replica = getattr(peer, "replica", None)  # A peer has none until it has loaded or downloaded a state.
        if replica is None:
            return None
        cursor: int | Cursor = replica.position.cursor
        # Adjacent leases continue from one number, whatever else the cursor records.
        return cursor if isinstance(cursor, int) or cursor.unleased else cursor.leased

    @property
    def audits(self) -> AuditKeeper | None:
        """Keeps the auditor's records, and shuts out the members that were removed."""
        return None if self.run is None else self.run.audits

    @property
    def phase(self) -> Phase:
        """The phase that this peer is in."""
        return self.phase_context.follower.phase

    @property
    def phases(self) -> PhaseLog:
        """The run's transitions and announcements."""
        return self.phase_context.follower.gossip.log

    @property
    def phase_transport(self) -> HivemindTransport:
        """The transport on which the chains of the current phase are opened."""
        return self.phase_context.transport

    def bootstrap(self) -> Sequence[PeerId]:
        """Return the bootstrap peers: those of the run's address, and any that the organiser has added."""
        return self.phase_context.follower.gossip.bootstrap

    @asynccontextmanager
    async def running_peer(self, peer: Peer) -> AsyncIterator[None]:
        """Wrap ``peer.run()``. When the phase ends, the peer leaves and this raises ``Superseded``."""
        self._peer = weakref.ref(peer)  # A peer that has ended must not keep its copy of the model.
        async with contextlib.AsyncExitStack() as stack:
            if self.run is not None:
                await stack.enter_async_context(self.run.attending(peer))
            if self.auditing is not None:
                await stack.enter_async_context(self.auditing(peer))
            await stack.enter_async_context(self.phase_context.follower.attending(peer))
            yield

    def event(self, event: str, /, **fields: Any) -> None:
        """Log an event. A field named ``peer`` refers to another peer, and is stored as ``from``."""
        self.log.write(event, **self.manifest.event_fields | fields)


def check_helping(manifest: Manifest, caps: Caps, free: float = math.inf) -> None:
    """Raise :class:`AtollError` if this peer is a helper, and the run takes none or needs more than ``free`` RAM."""
    if not caps.is_helper:
        return
    if not manifest.round.helpers:
        raise UsageError("this run takes no helpers (round.helpers); `atoll observe` follows it without helping")
    needed = 8 * manifest.state.parameters  # The weights and their momentum, in float32.
    if needed > free:
        raise ResourceError(
            f"a helper of this run needs at least {human_bytes(needed)} of RAM, and {human_bytes(free)} are available; "
            "free some memory, or use a larger server"
        )


def check_admitted(manifest: Manifest, peer: str, folder: Path, passes: Passes | None = None) -> None:
    """Raise :class:`NetworkError` if this peer is banned, or the manifest's access list leaves it out."""
    check_not_banned(manifest, peer, passes)
    if not manifest.admits(peer, passes):
        raise NetworkError(
            f"the run {manifest.name} admits only listed peer ids, and {peer} is not among them; ask its organiser to "
            f"add this peer id, and start again with --state {shlex.quote(str(folder))}, which holds this identity"
        )


@asynccontextmanager
async def open_chain(
    session: Session,
    network: StageNetwork,
    stage: int,
    bootstrap: Sequence[PeerId],
    timeout: float,
    on_disk: Collection[VectorRole] | None = None,
) -> AsyncIterator[Session]:
    """Yield the session of one chain, with its store open and its part of the model downloaded.

    It is in ``session.chains`` during the block. The run's session and transport stay open afterwards.

    Args:
        session: The session of the whole run.
        network: The chains of this process.
        stage: The position in ``Manifest.chains``.
        bootstrap: The peers of the run's address.
        timeout: Seconds without progress after which a file counts as unavailable.
        on_disk: The roles of the vectors that the store keeps in files instead of RAM. None leaves them as they are.
    """
    manifest = session.manifest.chains[stage]
    async with contextlib.AsyncExitStack() as stack:
        chain = replace(
            session,
            run_id=manifest.run_id,
            manifest=manifest,
            model=read_model_table(manifest.model),
            stage=stage,
            store=stack.enter_context(open_store(session.folder, manifest, session.log)) if stage else session.store,
            chains=[],
        )
        if on_disk is not None:
            chain.store.vectors = Vectors(chain.store.vectors.folder, on_disk)
        await fetch_model_files(chain, bootstrap, timeout)
        if manifest.phase:
            chain.event("preparing", task="base")
            chain.base = await session.phase_context.follower.prepare(manifest, chain.store)
        chain.transport = cast("HivemindTransport", network.chain(manifest))
        if chain.transport is not network.transport:
            stack.push_async_callback(chain.transport.close)
        session.chains.append(chain)
        stack.callback(session.chains.remove, chain)
        yield chain


@asynccontextmanager
async def open_chains(session: Session, bootstrap: Sequence[PeerId], timeout: float) -> AsyncIterator[list[Session]]:
    """Open all chains of the run with :func:`open_chain`, and yield their sessions."""
    from atoll.protocol.chains.transports import StageNetwork

    network = StageNetwork(session.phase_transport)
    async with contextlib.AsyncExitStack() as stack:
        yield [
            await stack.enter_async_context(open_chain(session, network, chain.index, bootstrap, timeout))
            for chain in session.manifest.chains
        ]


def open_store(folder: Path, manifest: Manifest, log: EventLog) -> contextlib.closing[Store]:
    """Open a chain's store of commits and checkpoints in the state folder, for a ``with`` block."""
    from atoll.protocol.storage.store import Store

    store = Store.open(
        folder / manifest.subfolder / "store",
        manifest.run_id,
        manifest.layout,
        start=manifest.start,
        warn=lambda text: log.write("warning", **manifest.event_fields, message=text),
    )
    return contextlib.closing(store)


async def fetch_model_config(session: Session, chain: Manifest, timeout: float) -> None:
    """Download only the configuration of a chain's model, from which its size is known."""
    model = read_model_table(chain.model)
    if model not in session.phase_context.models:
        session.log.write("preparing", **chain.event_fields, task="model")
        await fetch_config(model, session.transport, session.bootstrap(), session.folder, session.log, timeout)


async def fetch_model_files(session: Session, bootstrap: Sequence[PeerId], timeout: float) -> None:
    """Download the files of ``session.model``, and serve them to other peers."""
    if session.model in session.phase_context.models:
        return
    session.event("preparing", task="model")
    builds = session.role != "guest"
    await fetch_model(session.model, session.transport, bootstrap, session.folder, session.log, timeout, builds=builds)
    session.phase_context.models.append(session.model)
    if session.files is not None:
        for digest in served_digests(session.model.pins().values()):
            session.files.add(digest, stored(digest))


def data_of(
    manifest: Manifest, data: Paths | None, val_data: Paths | None = None, *, may_download: bool = False
) -> DataConfig:
    """Return the run's data with this machine's paths. No local path that the manifest names is kept.

    Args:
        manifest: The run's manifest.
        data: Where the user says that the data is.
        val_data: Where the user says that the validation data is.
        may_download: Whether the organiser's files can be fetched from a peer if the user has named none.

    Raises:
        ManifestError: The manifest does not pin its data.
        DataError: The run needs a path, and none was given.
        UsageError: A path was given that the run cannot use.
    """
    manifest.check_data()
    source, paths = DataConfig.from_table(manifest.data), as_list(data)
    if source.source in ("stdlib", "hub"):
        if paths or val_data:
            raise UsageError(
                f"--data is for runs on a folder or file of text; this one trains on {source.source}, leave it out"
            )
        return source
    if not paths and source.source == "private":
        raise DataError(
            f"in the run {manifest.name} every node and observer uses its own files; specify yours with --data"
        )
    if not paths and not may_download:
        raise DataError(
            f"the run {manifest.name} trains on a folder or file of text, and a node reads only paths that its user "
            "specifies; get the organiser's copy, and give its location with --data PATH"
        )
    if source.is_sharded:
        return source.model_copy(
            update={"path": join_paths(absolute(paths)), "val_path": join_paths(absolute(val_data))}
        )
    if val_data:
        raise UsageError(f"the run {manifest.name} holds out part of its one folder or file; leave out --val-data")
    paths = paths[-1:]  # Such a run has one path, so a later --data replaces an earlier one.
    try:
        "".join(paths).encode()
    except UnicodeEncodeError:
        raise UsageError(f"the name {paths[0]!r} is not UTF-8; rename it, or give --data a link to it") from None
    return source.model_copy(update={"path": paths[0] if paths else None})


def data_in_phase(manifest: Manifest, data: Paths | None, val_data: Paths | None) -> DataConfig:
    """Like :func:`data_of`, but leave out the paths that only the data of an earlier phase could use."""
    if manifest.data == manifest.first.data:
        return data_of(manifest, data, val_data, may_download=True)
    for paths in ((data, val_data), (data, None)):
        with contextlib.suppress(UsageError):
            return data_of(manifest, *paths, may_download=True)
    return data_of(manifest, None, may_download=True)


def save_manifest(folder: Path, manifest: Manifest, log: EventLog) -> None:
    """Save the manifest in a folder that lacks it. A file of that name may be the user's draft, so it is set aside."""
    path = folder / MANIFEST_FILE
    if path.exists():
        log.write("warning", message=set_aside(path))
    replace_file(path, to_toml(manifest).encode())


def log_start(session: Session, name: str, device: str) -> None:
    """Log the ``start`` event."""
    padding = {key: value for key, value in session.manifest.data.items() if key == "fill"}
    session.event(
        "start",
        run=session.run_id.hex(),
        name=name,
        run_name=session.manifest.name,
        version=atoll.__version__,
        pid=os.getpid(),
        addresses=session.transport.addresses(),
        device=device,
        rounds=session.manifest.outer_steps,
        **padding,
    )


def log_exit(session: Session) -> None:
    """Log the ``exit`` event of a peer that has not failed. ``finished`` tells the run's end from a signal."""
    is_stopped = ending().signal is None and session.phase.state == "stopped"
    reason = "the run is over, because its organiser has stopped it" if is_stopped else ending().reason
    is_finished = ending().signal is None
    session.event("exit", code=ending().code, reason=reason, finished=is_finished, last_phase=session.phase.number)


@contextlib.contextmanager
def logging_failure(log: EventLog) -> Iterator[None]:
    """Log an ``exit`` event if the block raises an exception, and re-raise it."""
    try:
        yield
    except RunOver as error:
        log.write("state", state="finished", reason=str(error))
        log.write("exit", code=0, reason=str(error), finished=True)
        raise
    except BaseException as error:
        number, reason = exit_reason(error)
        log.write("exit", code=number, reason=reason)
        raise


def exit_reason(error: BaseException) -> tuple[int, str]:
    """Return the exit code and the reason to log for an exception."""
    if isinstance(error, AtollError):
        return error.exit_code, str(error)
    if isinstance(error, asyncio.CancelledError):
        return ending().code, ending().reason
    if isinstance(error, MemoryError):
        return ResourceError.exit_code, f"there is not enough memory: {str(error) or 'none is left'}"
    failed_import = explain_failed_import(error)
    if failed_import is not None:
        return ResourceError.exit_code, failed_import
    return 1, f"{type(error).__name__}: {error}"
