"""Copies a live run to a further server: ``atoll host --join``. Its bootstrap peer fetches the data and the state."""

from collections.abc import Callable, Sequence
from pathlib import Path

from atoll.node.lookup.run_client import RunClient
from atoll.node.models.config import read_model_table, to_toml
from atoll.node.models.data_config import DataConfig
from atoll.node.runtime.checks.peer_files import fetch_data_list, fetch_listing
from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.base.state_folder import folder_error
from atoll.protocol.base.units import human_bytes
from atoll.protocol.libp2p.nat.reachability import ReachabilityWatch, judge
from atoll.protocol.libp2p.transport import HivemindTransport
from atoll.protocol.membership.admission import TicketAdmission
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.data_pieces import LOCAL_SOURCES
from atoll.protocol.sync.files import fetch_file
from atoll.protocol.watch.about import Recruiting
from atoll.protocol.watch.page_texts import PageTexts
from atoll.protocol.wire.address import Multiaddr, RunAddress
from atoll.protocol.wire.private_link import PrivateLink
from atoll.protocol.wire.ticket import Issue, is_public
from atoll.protocol.wire.transport import PeerId

from .folder import HostFolder

TIMEOUT = 30.0


async def copy_run(
    address: RunAddress,
    folder: HostFolder,
    scratch: Path,
    listen: Sequence[str] | None,
    on_manifest: Callable[[Manifest], None],
    say: Callable[[str], None],
    secret: str | None = None,
) -> list[str]:
    """Download a run's manifest and the files that it pins, and return the multiaddresses of its servers that answer.

    Args:
        address: The run's address, or an invitation.
        folder: The new server's folder.
        scratch: An empty folder.
        listen: The new server's listen addresses, which the others are asked to connect to. None skips that.
        on_manifest: Called before any large file is downloaded, when the model's configuration is in the folder.
        say: Prints a line of progress.
        secret: That of the link that has led to ``address``.

    Raises:
        UsageError: The run does not admit the new server.
        NetworkError: No server answers, a file is missing, or the port is closed.
    """
    own = folder.peer_id()
    (scratch / "identity.key").touch(0o600)
    (scratch / "identity.key").write_bytes((folder.path / "identity.key").read_bytes())  # An access list names it.
    client = await RunClient.open(address, scratch, TIMEOUT, listen=None if listen is None else list(listen))
    try:
        log, transport = await client.phases(TIMEOUT), client.transport
        manifest = log.first
        _check_admission(log.newest.manifest, address, own)
        admission = transport.admission
        issues = admission.book.links if isinstance(admission, TicketAdmission) else []
        if issues:
            _copy_link(issues, address.run_id, secret, folder)
        if listen is not None:
            await _check_port(transport)
        known = log.newest.address(address)
        gone = {own, *await transport.first_answers(known.peer_ids, TIMEOUT)}
        peers = [peer for peer in known.peer_ids if peer not in gone]
        await PageTexts(folder.path, manifest, Recruiting()).fetch(transport, peers)
        await _copy_files(transport, peers, manifest, folder.files, on_manifest, say)
        if DataConfig.from_table(manifest.data).source in (*LOCAL_SOURCES, "hub"):
            await fetch_data_list(transport, peers, manifest.data, folder.files)
    finally:
        await client.close()
    folder.write(folder.manifest.name, to_toml(manifest))
    ticket = None if address.invitation is None else address.invitation.ticket
    if ticket is not None and ticket.uses and all(issue.ticket != ticket for issue in issues):
        folder.write(folder.invitation.name, f"{address.with_secret()}\n")
    return [text for text in known.peers if Multiaddr.parse(text).peer in peers]


def _copy_link(issues: list[Issue], run_id: bytes, secret: str | None, folder: HostFolder) -> None:
    """Keep the page of a private run private here too. Without ``secret``, the link comes once the owner has signed."""
    links = [] if secret is None else [PrivateLink(secret, issue) for issue in issues]
    try:
        folder.link.write(next((link for link in links if link.is_for(run_id)), None))
    except OSError as error:
        raise folder_error(folder.path, error) from None


def _check_admission(manifest: Manifest, address: RunAddress, own: str) -> None:
    is_invited = address.invitation is not None and not is_public(address.invitation.ticket, address.run_id)
    if manifest.access.has_tickets and not is_invited:
        raise UsageError(
            f"the run {manifest.name} admits only nodes with an invitation; give --join one from `atoll ticket "
            "issue`, which this server's observer will use"
        )
    if not manifest.admits(own):
        raise UsageError(
            f"the run {manifest.name} admits only listed peer ids; its organiser must first add {own} to access.peers"
        )


async def _check_port(transport: HivemindTransport) -> None:
    """Ask the run's peers to connect to this machine, which tests every firewall on the way."""

    async def ignore(_: object) -> None:
        pass

    watch = ReachabilityWatch(transport, list, ignore)
    if transport.listening() and judge(answers := await watch.check()) is False:
        raise NetworkError(
            f"the run's nodes cannot connect to TCP port {watch.ports[0]} of {answers[0].seen}; open it in the "
            "firewalls of this machine and its provider. If volunteers come another way, add --skip-check"
        )


async def _copy_files(
    transport: HivemindTransport,
    peers: Sequence[PeerId],
    manifest: Manifest,
    folder: Path,
    on_manifest: Callable[[Manifest], None],
    say: Callable[[str], None],
) -> None:
    pins = [pin for pin in read_model_table(manifest.model).pins().values() if pin.repository is None]

    async def copy(is_config: bool) -> None:
        for pin in (pin for pin in pins if (pin.part == "config") is is_config):
            for file in await fetch_listing(transport, peers, pin, folder):
                if not (folder / file.sha256).exists():
                    say(f"downloading {file.name} ({human_bytes(file.size)})")
                    await fetch_file(transport, peers, file.sha256, folder / file.sha256, limit=file.size)

    await copy(is_config=True)
    on_manifest(manifest)
    await copy(is_config=False)
