"""Tells the organiser the run address, and how others join with it."""

import asyncio
import contextlib
import json
import os
import shlex
from collections.abc import Set
from pathlib import Path
from urllib.parse import urlsplit

import atoll
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.private_files import restrict
from atoll.protocol.base.state_folder import folder_error
from atoll.protocol.libp2p.daemon.proxied import TRUSTED_PROXIES
from atoll.protocol.rules.phases import UPGRADE_ADVICE
from atoll.protocol.watch.about import script_command
from atoll.protocol.watch.hosted_links import KEY_FILE, note_folder
from atoll.protocol.watch.link_files import LinkFiles
from atoll.protocol.watch.page_texts import PageTexts
from atoll.protocol.wire.address import Multiaddr, RunAddress, peer_of
from atoll.protocol.wire.private_link import PrivateLink, with_secret

from ..options import BootstrapOptions
from ..own_address import ADDRESS_FILE, is_public
from ..run_archive import running
from ..server import Server, say


async def announce_address(server: Server) -> None:
    """Log the ``start`` event, print the run address, and keep the address files up to date."""
    options, transport, newest = server.options, server.transport, server.run.phases.newest
    run = newest.address(server.own.current())
    address = str(run)
    server.log.write(
        "start",
        run=server.manifest.run_id,
        name="bootstrap",
        run_name=server.manifest.name,
        version=atoll.__version__,
        pid=os.getpid(),
        addresses=transport.addresses(),
        device="none",
    )
    server.log.write("state", state="waiting" if transport.admission.is_shut_out else "serving")
    link = _store_link(server, run)
    _tell(server, address, _invitation(run, LinkFiles(server.folder).read()), link)
    for line in () if options.as_json else server.roles.notes:
        say(line)
    _warn_of_reach(server)
    _warn_of_change(server, address)
    server.keep(_follow_address(server, address))


def _warn_of_reach(server: Server) -> None:
    options, addresses = server.options, server.transport.addresses()
    if options.trusted_proxies != TRUSTED_PROXIES and not options.shares_port:
        server.warn("--trusted-proxies has no effect, because no nodes come through the page's port")
    if _only_here(addresses) and not _only_here(list(options.listen)):
        message = "nobody but this machine can reach this address; say how others do with --announce"
        if options.as_json and options.announce:  # `atoll host` starts it so, and has warned with its own option.
            server.log.write("warning", message=message)
        else:
            server.warn(message)
    elif not options.as_json and (note := _only_near(addresses)):
        say(note)


def _warn_of_change(server: Server, address: str) -> None:
    added = {peer for phase in server.run.phases.phases for peer in phase.bootstrap}
    own_addresses = {text for text in server.own.current().peers if peer_of(text) == server.transport.peer_id}
    if was := _another_address(server.folder, address, added - own_addresses):
        server.warn(
            f"this server's address was {was} until now; start it with --listen, --announce and --peer as then, or "
            "publish the new one"
        )


async def _follow_address(server: Server, address: str) -> None:
    """Keep the address files, which hold ``address``, up to date with the router, the owner's peers and the link."""
    gossip, own, watch = server.run.gossip, server.own, server.watch
    while True:
        phase = gossip.log.newest
        cause = "the router has another address" if own.moved.is_set() else "the organiser has changed the servers"
        has_new_link = watch.link_changed.is_set()
        own.moved.clear()
        watch.link_changed.clear()
        newest = phase.address(own.current())
        has_moved = str(newest) != address
        address = str(newest)
        if has_moved:
            say(f"{cause}; publish this address: {address}")
        if has_moved or has_new_link:
            link = watch.link or LinkFiles(server.folder).read()
            try:
                replace_file(server.folder / ADDRESS_FILE, f"{address}\n".encode())
                _write_entries(server.options, address, _invitation(newest, link))
            except OSError as error:
                server.warn(f"the new address could not be written to {error.filename}: {error.strerror}")
        async with running(gossip.changed(phase), own.moved.wait(), watch.link_changed.wait()) as news:
            await asyncio.wait(news, return_when=asyncio.FIRST_COMPLETED)


def _another_address(folder: Path, address: str, added: Set[str] = frozenset()) -> str:
    """Save ``address``, and return this run's previous one if it differs in more than the owner's ``added`` peers."""
    file, was = folder / ADDRESS_FILE, ""
    with contextlib.suppress(OSError, UnicodeDecodeError):  # Losing this warning must not stop the peer.
        if file.exists():
            was = file.read_text("utf-8").strip()
        if was != address:
            replace_file(file, f"{address}\n".encode())
    (old_run, _, old), (run, _, new) = was.partition("@"), address.partition("@")
    return was if old_run == run and (set(old.split(",")) ^ set(new.split(","))) - added else ""


def _only_here(addresses: list[str]) -> bool:
    return all(Multiaddr.parse(text, listen=True).loopback for text in addresses)


def _only_near(addresses: list[str]) -> str:
    """Return a hint if all non-loopback addresses are private, or else an empty string."""
    parsed = [address for address in map(Multiaddr.parse, addresses) if not address.loopback]
    if not parsed or any(is_public(address) for address in parsed):
        return ""
    return (
        "only machines in the same network can dial this address; for others forward the port, and give the public "
        "address with --announce HOST:PORT"
    )


def _store_link(server: Server, address: RunAddress) -> str | None:
    """Return the link of a private page, and write it into the state folder, where this user's commands find it."""
    files = LinkFiles(server.folder)
    shown = PageTexts(server.folder, server.manifest, server.options.watch.recruiting).shown
    secret = files.page_secret(server.run.phases.newest.manifest, shown)
    url = server.watch.url
    if url is not None and server.options.watch.is_page_public:
        own = Multiaddr.parse(address.peers[0])
        host = f"[{own.name}]" if own.host == "ip6" else own.name
        url = f"http://{host}:{urlsplit(url).port}/"
    is_private = secret is not None or files.is_private
    if is_private or (server.folder / KEY_FILE).exists():
        note_folder(server.folder)
    if is_private:
        try:
            files.write_text(secret, url)
        except OSError as error:
            server.warn(f"the link could not be written to {files.text}: {error.strerror}")
    return with_secret(url, secret) if url and secret else None


def _invitation(address: RunAddress, link: PrivateLink | None) -> str | None:
    """Return the address with the ticket of the run's link, which needs no page."""
    if link is None:
        return None
    return RunAddress(address.run_id, address.peers, link.invitation(address.run_id)).with_secret()


def _write_entries(options: BootstrapOptions, address: str, invitation: str | None) -> None:
    """Write the files from which nodes take their way into the run. Raises :class:`OSError`."""
    if options.address_file is not None:
        options.address_file.parent.mkdir(parents=True, exist_ok=True)
        if invitation is not None and options.address_file.is_file():  # It may have held the address of an open run.
            restrict(options.address_file)
        replace_file(options.address_file, f"{invitation or address}\n".encode(), is_private=invitation is not None)
    if invitation is not None:
        replace_file(LinkFiles(options.run.folder).invitation, f"{invitation}\n".encode())


def _tell(server: Server, address: str, invitation: str | None, link: str | None = None) -> None:
    options = server.options
    try:
        _write_entries(options, address, invitation)
    except OSError as error:
        if options.address_file is None:
            raise folder_error(server.folder, error) from error
        fault = folder_error(options.address_file, error)
        raise type(fault)(str(fault).replace("--state", "--address-file")) from error
    manifest = server.manifest
    if options.as_json:
        fields = {
            "address": address,
            "run_id": manifest.run_id.hex(),
            "name": manifest.name,
            "peer": server.run.signer.peer_id,
            "state": str(server.folder),
            "url": server.watch.url,
            "link": link,
            "invitation": invitation,
            "forwarded": server.own.is_forwarded,
        }
        print(json.dumps({name: value for name, value in fields.items() if value is not None}), flush=True)
        return
    # Standard output holds only what a node needs, for scripts.
    with contextlib.suppress(BrokenPipeError):
        print(invitation or address, flush=True)
    for line in _how_to_join(server, address, has_link=invitation is not None):
        say(line)
    if link is not None:
        say(f"the page is private, and opens with the link in {LinkFiles(server.folder).text}")


def _how_to_join(server: Server, address: str, *, has_link: bool) -> list[str]:
    """Return the lines that tell the organiser which run this is and how others join it. They hold no secret."""
    manifest = server.run.phases.newest.manifest
    file = server.options.address_file
    needs_data = manifest.data.get("source") in ("text", "files", "private") and server.options.share_data is None
    data = " --data PATH" if needs_data else ""
    begins = manifest.round.quorum * manifest.stages.count
    run = manifest.first.run_id.hex()[:12]
    lines = [
        f"this is the address of run {run} ({manifest.name}, rounds: {manifest.budget.rounds}); "
        f"training begins when {begins} {'nodes are' if begins > 1 else 'node is'} there"
    ]
    if manifest.is_outdated:
        lines.append(UPGRADE_ADVICE)
    entry = address
    if has_link:
        entry = "ADDRESS"
        kept = LinkFiles(server.folder).invitation
        lines.append(f"the run is private, and this address admits nodes, so send it like a password; it is in {kept}")
    elif manifest.access.has_tickets:
        lines.append(f"to invite a volunteer: atoll ticket issue {address} --key KEYFILE")
        if manifest.access.admit == "ticket":
            lines.append(f"to make one link for all of them: atoll ticket new-link {address} --key KEYFILE")
        return lines
    if manifest.model.get("source") == "module":
        lines.append(f"to join: atoll node {entry} -- {script_command(manifest.model)}")
    else:
        lines.append(f"to join: atoll node {entry}{data}")
        if file is not None:
            lines.append(f"to join on this machine: atoll node {shlex.quote(f'@{file.absolute()}')}{data}")
    return [*lines, f"to see who is there: atoll status {entry}"]
