"""A well-known peer: it serves the signed manifest, holds its part of the DHT, and lends the run an address.

It trains nothing and decides nothing: the run goes on while it is away, and meets it again at the same address.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import json
import os
import shlex
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import atoll
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import ManifestError, ResourceError
from atoll.protocol.base.event_log import EVENT_FILE, EventLog
from atoll.protocol.base.printable import printable
from atoll.protocol.base.shutdown import ending, on_signals
from atoll.protocol.base.state_folder import StateFolder, default_state, folder_error
from atoll.protocol.libp2p.peer_cache import PeerBook
from atoll.protocol.libp2p.ports import reserve
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.address import Multiaddr, RunAddress
from atoll.protocol.wire.identity import Ed25519Signer, load_or_create_identity
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import Record, RecordGate, bucket_of, dht_key, seal_record

from .anchors import AnchorKeeper

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport

IDENTITY_FILE = "identity.key"
PORT_FILE = "port"
"""The port of each address that it listened on, in their order: asked for any port, a bootstrap peer takes the same
again, for which its address was published or a router forwards another one."""
ADDRESS_FILE = "address"
"""The run address that it printed last: people have it from there, so another one is told."""
PUBLISH_EVERY = 20.0
EXPIRES_IN = 60.0
PROGRESS_EVERY = 5.0
PORT_PATIENCE = 20.0
"""Seconds to wait for the ports of the last start: what was killed there may hold them for a moment longer."""
PORT_RETRY = 0.5


@dataclass(frozen=True)
class Run:
    """A run to be served."""

    manifest: Manifest
    toml: bytes
    """The manifest as it is given to others."""
    folder: Path
    """State folder of this bootstrap peer."""


@dataclass(frozen=True)
class BootstrapOptions:
    run: Run
    listen: tuple[str, ...]
    announce: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    """Other bootstrap peers of the run, multiaddresses with ``/p2p/``."""
    address_file: Path | None = None
    as_json: bool = False


def load_run(path: Path, state: Path | None = None) -> Run:
    """Read a manifest that is to be served.

    Raises :class:`ManifestError` when it is malformed or pins no data, :class:`SignatureError` when it is unsigned or
    its signature does not verify, :class:`VersionError` when it is of another protocol version.
    """
    manifest = Manifest.load(path)
    try:
        manifest.check_signature(path)
        manifest.check_data()
    except ManifestError as error:
        raise type(error)(f"{path}: {error}") from None
    folder = state if state is not None else default_state(manifest.run_id, "bootstrap-")
    return Run(manifest, manifest.to_toml().encode(), folder)


async def run_bootstrap(options: BootstrapOptions) -> int:
    """Serve until a signal: SIGTERM ends with code 0, Ctrl-C with 130. Raises AtollError when it cannot start."""
    run = options.run
    for text in (*options.announce, *options.peers):
        Multiaddr.parse(text)
    for text in options.listen:
        Multiaddr.parse(text, listen=True)
    stop = asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(StateFolder(run.folder))
        signer = load_or_create_identity(run.folder / IDENTITY_FILE)
        log = EventLog(run.folder / EVENT_FILE, signer.peer_id)
        stack.callback(log.close)
        book = PeerBook(run.folder)
        transport = await _open_transport(options, signer, log, book)
        stack.push_async_callback(transport.close)
        stack.enter_context(on_signals(stop.set))
        from atoll.protocol.membership.clock_skew import ClockWatch
        from atoll.protocol.sync.server import serve_manifest

        await serve_manifest(transport, run.toml)
        keeper = AnchorKeeper(transport, signer, run.manifest, run.folder, log)
        await keeper.start()
        clock = ClockWatch(
            transport, lonely=keeper.lonely, corrected=lambda: None, warn=lambda message: _warn(log, message),
            admits=run.manifest.admits,
        )  # fmt: skip
        await clock.start()
        address = run_address(run, signer, transport.addresses(), options)
        log.write(
            "start",
            run=run.manifest.run_id,
            name="bootstrap",
            run_name=run.manifest.name,
            version=atoll.__version__,
            pid=os.getpid(),
            addresses=transport.addresses(),
            device="none",
        )
        log.write("state", state="serving")
        _tell(options, address, signer)
        if _only_here(transport.addresses()) and not _only_here(list(options.listen)):
            _warn(log, "nobody but this machine can reach this address; say how others do with --announce")
        elif not options.as_json and (note := _only_near(transport.addresses())):
            _say(note)
        if was := _another_address(run.folder, address):
            _warn(
                log,
                f"this peer's address was {was} until now; start it with --listen, --announce and --peer as then, or "
                "publish the new one",
            )
        tasks = [
            asyncio.create_task(_publish(run, signer, transport, keeper, log)),
            asyncio.create_task(_progress(transport, log)),
            asyncio.create_task(clock.run()),
            asyncio.create_task(_look_at_records(keeper, book)),
            asyncio.create_task(stop.wait()),
        ]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            ended = await asyncio.gather(*tasks, return_exceptions=True)
        for result in ended:
            if isinstance(result, Exception):
                raise result
        log.write("exit", code=ending().code, reason=ending().reason)
        return ending().code


async def _open_transport(
    options: BootstrapOptions, signer: Ed25519Signer, log: EventLog, book: PeerBook
) -> HivemindTransport:
    from atoll.protocol.libp2p.transport import HivemindTransport

    run = options.run
    gate = RecordGate(run.manifest.run_id, signer, admits=lambda peer: _admits(run.manifest, signer, peer))

    listen = _same_ports(run.folder, options.listen)
    if again := _were_there(run.folder, listen):
        await wait_for_ports(again, lambda text: _warn(log, text))
    often, known = book.seeds()
    transport = await HivemindTransport.create(
        identity_path=run.folder / IDENTITY_FILE,
        run_id=run.manifest.run_id,
        listen=list(listen),
        announce=list(options.announce) or None,
        seeds=[*options.peers, *often],
        known=known,
        validator=gate,
    )
    try:
        _keep_ports(run.folder, transport.bound())
    except OSError as error:
        _warn(log, f"the port could not be noted ({error.strerror}): started again, this peer may have another address")
    return transport


async def wait_for_ports(
    addresses: Sequence[str], warn: Callable[[str], None], patience: float = PORT_PATIENCE
) -> None:
    """Wait until the ports of the published addresses are free. Others would do for us, and for nobody else.

    Raises :class:`ResourceError` when they are not free within ``patience`` seconds.
    """
    loop = asyncio.get_running_loop()
    deadline, warned = loop.time() + patience, False
    while True:
        try:
            reserve(list(addresses)).release()
            return
        except ResourceError as error:
            if loop.time() >= deadline:
                raise ResourceError(
                    f"{error}. It is the port that this run's address was published with; end who has it, or choose "
                    "another one with --listen and publish the new address"
                ) from None
            if not warned:
                warned = True
                warn(f"{error}; waiting for it, at most {patience:.0f} s")
        await asyncio.sleep(PORT_RETRY)


def _warn(log: EventLog, message: str) -> None:
    log.write("warning", message=message)
    _say(f"warning: {printable(message)}")


def _say(text: str) -> None:
    with contextlib.suppress(OSError):  # nobody reads it any more, and the run still needs this peer
        print(f"atoll: {text}", file=sys.stderr, flush=True)


def _admits(manifest: Manifest, signer: Ed25519Signer, peer: str) -> bool:
    return manifest.admits(peer) or peer == signer.peer_id


def _ports(folder: Path) -> list[int]:
    """The ports of the last start, in the order of its ``--listen``; none where they are not known."""
    try:
        ports = [int(line) for line in (folder / PORT_FILE).read_text("utf-8").split()]
    except (OSError, ValueError):
        return []
    return ports if all(0 < port < 65536 for port in ports) else []


def _same_ports(folder: Path, listen: tuple[str, ...]) -> tuple[str, ...]:
    """``listen`` with the ports of the last start in the place of "any"."""
    same = list(listen)
    for at, port in enumerate(_ports(folder)[: len(same)]):
        address = Multiaddr.parse(same[at], listen=True)
        if address.port == 0:
            same[at] = str(replace(address, port=port))
    return tuple(same)


def _were_there(folder: Path, listen: tuple[str, ...]) -> list[str]:
    """Those with a port of the last start, which a peer that has just died may still have."""
    ports = _ports(folder)
    return [text for text in listen if Multiaddr.parse(text, listen=True).port in ports]


def _keep_ports(folder: Path, bound: list[str]) -> None:
    ports = [Multiaddr.parse(text, listen=True).port for text in bound]
    replace_file(folder / PORT_FILE, "".join(f"{port}\n" for port in ports).encode())


def _another_address(folder: Path, address: str) -> str:
    """What the address of this run was at the last start, where that was another one; notes this one."""
    file, was = folder / ADDRESS_FILE, ""
    with contextlib.suppress(OSError, UnicodeDecodeError):  # a missing warning, not a missing peer
        if file.exists():
            was = file.read_text("utf-8").strip()
        if was != address:
            replace_file(file, f"{address}\n".encode())
    same = was.partition("@")[0] == address.partition("@")[0]  # else a manifest that was signed anew: another run
    return was if same and was != address else ""


def run_address(run: Run, signer: Ed25519Signer, own: list[str], options: BootstrapOptions) -> str:
    """What volunteers paste. Loopback addresses are left out when there are others: nobody else could dial them."""
    if not own:
        raise ResourceError(
            "the bootstrap peer found no address under which others could reach it; give one with --announce"
        )
    parsed = [Multiaddr.parse(text) for text in own]
    outside = [found for found in parsed if not found.loopback] or parsed
    outside.sort(key=lambda found: (not _anywhere(found), found.host == "ip6", found.transport != ("tcp",)))
    mine = [str(found.at(signer.peer_id)) for found in outside[:4]]
    return str(RunAddress(run.manifest.run_id, [*mine, *options.peers]))


def _only_here(addresses: list[str]) -> bool:
    return all(Multiaddr.parse(text, listen=True).loopback for text in addresses)


def _only_near(addresses: list[str]) -> str:
    """What to say to whoever publishes these addresses; empty where others can dial one, or loopback is meant."""
    parsed = [address for address in map(Multiaddr.parse, addresses) if not address.loopback]
    if not parsed or any(_anywhere(address) for address in parsed):
        return ""
    return (
        "only machines in the same network can dial this address; for others forward the port, and give the public "
        "address with --announce /ip4/…/tcp/…"
    )


def _anywhere(address: Multiaddr) -> bool:
    try:
        return ipaddress.ip_address(address.name).is_global
    except ValueError:
        return True  # a name, which somebody has chosen


def _tell(options: BootstrapOptions, address: str, signer: Ed25519Signer) -> None:
    if options.address_file is not None:
        try:
            options.address_file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(options.address_file, f"{address}\n".encode())
        except OSError as error:
            fault = folder_error(options.address_file, error)
            raise type(fault)(str(fault).replace("--state", "--address-file")) from error
    manifest = options.run.manifest
    if options.as_json:
        fields = {"address": address, "run_id": manifest.run_id.hex(), "name": manifest.name, "peer": signer.peer_id}
        print(json.dumps(fields | {"state": str(options.run.folder)}), flush=True)
    else:
        # The address alone on standard output: scripts read it there.
        with contextlib.suppress(BrokenPipeError):
            print(address, flush=True)
        for line in _invitation(manifest, address, options.address_file):
            _say(line)


def _invitation(manifest: Manifest, address: str, file: Path | None) -> list[str]:
    """What an organiser wants to know beside the address: which run this is, and what others type to join it."""
    begins = manifest.round.quorum
    text = " --data PATH" if manifest.data.get("source") == "text" else ""
    lines = [
        f"this is the address of run {manifest.run_id.hex()[:12]} ({manifest.name}, rounds: {manifest.budget.rounds}); "
        f"training begins when {begins} {'nodes are' if begins > 1 else 'node is'} there",
        f"to join: atoll node {address}{text}",
    ]
    if file is not None:
        lines.append(f"to join on this machine: atoll node {shlex.quote(f'@{file.absolute()}')}{text}")
    return [*lines, f"to see who is there: atoll status {address}"]


async def _publish(
    run: Run, signer: Ed25519Signer, transport: HivemindTransport, keeper: AnchorKeeper, log: EventLog
) -> None:
    """Keep a record in the DHT, so that others see who serves the run."""
    key = dht_key(run.manifest.run_id, bucket_of(signer.peer_id))
    while True:
        now = transport.wall()
        record = Record(
            run=run.manifest.run_id,
            peer=signer.peer_id,
            issued=now,
            expires=now + EXPIRES_IN,
            addresses=tuple(transport.addresses()),
            state="serving",
            head=GENESIS,
            version=atoll.__version__,
            reachable=True,
            name="bootstrap",
            anchor=keeper.sealed,
        )
        try:
            await transport.dht.publish(key, seal_record(record, signer), EXPIRES_IN)
        except Exception as error:  # of any kind: the address, the manifest and the DHT are needed without it
            log.write("warning", message=f"the own record was not published: {error}")
        await asyncio.sleep(PUBLISH_EVERY)


async def _look_at_records(keeper: AnchorKeeper, book: PeerBook) -> None:
    """Look after the anchor, and note who is there. Beside the own record, which must not wait for slow peers."""
    while True:
        records = await keeper.turn()
        book.note({peer: record.addresses for peer, record in records.items() if record.reachable})
        await asyncio.sleep(PUBLISH_EVERY)


async def _progress(transport: HivemindTransport, log: EventLog) -> None:
    while True:
        log.write(
            "progress",
            state="serving",
            bytes_sent=transport.bytes_sent,
            bytes_received=transport.bytes_received,
            peers=len(transport.neighbours()),
        )
        await asyncio.sleep(PROGRESS_EVERY)
