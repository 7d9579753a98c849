"""Tells the organiser the run address, and how others join with it."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shlex
from collections.abc import Set
from pathlib import Path

import atoll
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.state_folder import folder_error
from atoll.protocol.libp2p.daemon.proxied import TRUSTED_PROXIES
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.address import Multiaddr, peer_of
from atoll.protocol.wire.identity import Signer

from ..options import BootstrapOptions
from ..own_address import ADDRESS_FILE, is_public
from ..run_archive import running
from ..server import Server, say


async def announce_address(server: Server) -> None:
    """Log the ``start`` event, print the run address, and keep the address files up to date."""
    options, transport, newest = server.options, server.transport, server.run.phases.newest
    address = str(newest.address(server.own.current()))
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
    _tell(options, address, server.run.signer, server.watch.url, newest.manifest, is_forwarded=server.own.is_forwarded)
    for line in () if options.as_json else server.roles.notes:
        say(line)
    _warn_of_reach(server)
    _warn_of_change(server, address)
    server.keep(_follow_address(server, address))


def _warn_of_reach(server: Server) -> None:
    options, addresses = server.options, server.transport.addresses()
    if options.trusted_proxies != TRUSTED_PROXIES and not options.shares_port:
        server.warn("--trusted-proxies has no effect, because no peers come through the page's port")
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
            f"this peer's address was {was} until now; start it with --listen, --announce and --peer as then, or "
            "publish the new one"
        )


async def _follow_address(server: Server, address: str) -> None:
    """Keep this peer's address, and the peers that the owner signs, in the address files, which hold ``address``."""
    gossip, own, options = server.run.gossip, server.own, server.options
    while True:
        phase = gossip.log.newest
        cause = "the router has another address" if own.moved.is_set() else "the owner has changed the bootstrap peers"
        own.moved.clear()
        newest_address = str(phase.address(own.current()))
        if newest_address != address:
            address = newest_address
            say(f"{cause}; publish this address: {address}")
            for file in filter(None, (options.run.folder / ADDRESS_FILE, options.address_file)):
                try:
                    replace_file(file, f"{address}\n".encode(), is_private=file != options.address_file)
                except OSError as error:
                    server.warn(f"the new address could not be written to {file}: {error.strerror}")
        async with running(gossip.changed(phase), own.moved.wait()) as news:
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


def _tell(
    options: BootstrapOptions,
    address: str,
    signer: Signer,
    url: str | None = None,
    current: Manifest | None = None,
    *,
    is_forwarded: bool | None = None,
) -> None:
    if options.address_file is not None:
        try:
            options.address_file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(options.address_file, f"{address}\n".encode(), is_private=False)
        except OSError as error:
            fault = folder_error(options.address_file, error)
            raise type(fault)(str(fault).replace("--state", "--address-file")) from error
    manifest = options.run.manifest
    if options.as_json:
        fields = {"address": address, "run_id": manifest.run_id.hex(), "name": manifest.name, "peer": signer.peer_id}
        fields["state"] = str(options.run.folder)
        if url:
            fields["url"] = url
        router = {} if is_forwarded is None else {"forwarded": is_forwarded}
        print(json.dumps(fields | router), flush=True)
    else:
        # Standard output holds only the address, for scripts.
        with contextlib.suppress(BrokenPipeError):
            print(address, flush=True)
        for line in _invitation(
            current or manifest, address, options.address_file, is_sharing=options.share_data is not None
        ):
            say(line)


def _invitation(manifest: Manifest, address: str, file: Path | None, *, is_sharing: bool) -> list[str]:
    """Return the lines that tell the organiser which run this is and how others join it."""
    begins = manifest.round.quorum
    text = " --data PATH" if manifest.data.get("source") in ("text", "files", "private") and not is_sharing else ""
    begins *= manifest.stages.count
    run = manifest.first.run_id.hex()[:12]
    lines = [
        f"this is the address of run {run} ({manifest.name}, rounds: {manifest.budget.rounds}); "
        f"training begins when {begins} {'nodes are' if begins > 1 else 'node is'} there",
        f"to join: atoll node {address}{text}",
    ]
    if manifest.access.has_tickets:
        return [lines[0], f"to invite a volunteer: atoll ticket issue {address} --key KEYFILE"]
    if manifest.model.get("source") == "module":
        lines[-1] = f'to join, in the training script: atoll.join("{address}", model)'
    elif file is not None:
        lines.append(f"to join on this machine: atoll node {shlex.quote(f'@{file.absolute()}')}{text}")
    return [*lines, f"to see who is there: atoll status {address}"]
