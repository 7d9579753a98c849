"""Resolves where a peer joins, listens and keeps its state, for the command line and the Python API."""

import os
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.protocol.base.errors import AtollError
from atoll.protocol.libp2p.daemon.ports import ALL_INTERFACES

if TYPE_CHECKING:
    from atoll.protocol.wire.address import RunAddress

DEFAULT_LISTEN = ALL_INTERFACES
LOCAL_LISTEN = ("/ip4/127.0.0.1/tcp/0",)


def where_to_listen(address: str, listen: list[str] | None, client: bool = False) -> tuple[str, ...]:
    """Return the addresses to listen on: those of ``--listen``, or else any free port.

    A client, or a node of a run whose bootstrap peers are all on this machine, listens on loopback only.

    Raises:
        AddressError: An address is malformed.
    """
    from atoll.protocol.wire.address import Multiaddr, RunAddress, listen_addresses

    if listen:
        return listen_addresses(listen)
    if client:
        return LOCAL_LISTEN  # libp2p needs a listening address even to dial out.
    local = all(Multiaddr.parse(peer).loopback for peer in RunAddress.parse(address).peers)
    return LOCAL_LISTEN if local else DEFAULT_LISTEN


def read_address(text: str, state: Path | None = None, *, is_signing: bool = False) -> str:
    """Return the run address that a user means, for a command that does not join the run.

    Args:
        text: The URL of the run's page, a run address, an invitation, or ``@FILE`` with one of them.
        state: The folder of a peer that may remember the URL.
        is_signing: Whether the command uses the owner's key.
    """
    from atoll.protocol.wire import address  # It is too slow to import for --help.

    given = address.read_address(text)
    if not address.is_page_url(given):
        _find_nearby(given, text, state)
        return given if is_signing else _with_hosted_link(given, text)
    from atoll.node.lookup import resolver

    return resolver.look_up(given, state, is_signing=is_signing).with_secret()


def address_and_key(text: str, key: Path) -> tuple[str, Path]:
    """Do :func:`read_address` for a command that signs, and also return the file of the owner's key."""
    from atoll.protocol.watch.hosted_links import owners_key

    address = read_address(text, is_signing=True)
    return address, owners_key(key, address)


def address_to_join(text: str, state: Path | None, timeout: float = 0.0, data: Path | list[Path] | None = None) -> str:
    """Do :func:`read_address` for a peer, which remembers the run that it finds at a URL and refuses any other."""
    from atoll.protocol.wire import address

    given = address.read_address(text)
    if not address.is_page_url(given):
        run = _find_nearby(given, text, state)
        if run is not None:
            from atoll.node.lookup import directions

            if state is not None:
                _check_outside(data, state)
            directions.remember(run, state)
        return _with_hosted_link(given, text)
    from atoll.node.lookup import resolver

    if state is not None:
        _check_outside(data, state)
    return resolver.join(given, state, timeout).with_secret()


def _find_nearby(given: str, text: str, state: Path | None) -> RunAddress | None:
    """Add the shortcuts to a run's servers, and return the run if it has any.

    This machine may host the run, in a default folder or that of ``@FILE``, or have asked its page at a local address.
    """
    from atoll.node.lookup import directions
    from atoll.protocol.libp2p.peers import shortcuts
    from atoll.protocol.wire.address import RunAddress

    try:
        run = RunAddress.parse(given)
    except AtollError:  # The caller reports it.
        return None
    directions.add_hosted_shortcuts(run, _folders_of(text))
    directions.add_saved_shortcuts(run, [] if state is None else [state])
    return run if any(map(shortcuts.to, run.peer_ids)) else None


def _folders_of(text: str) -> list[Path]:
    """Return the folder of ``@FILE``, which may be a server's."""
    from atoll.protocol.wire.address import trim_address

    trimmed = trim_address(text)
    return [Path(trimmed[1:]).parent] if trimmed.startswith("@") else []


def _with_hosted_link(given: str, text: str) -> str:
    """Add the ticket of its link to the plain address of a private run that this user hosts here."""
    from atoll.protocol.watch.hosted_links import hosted_links
    from atoll.protocol.wire.address import RunAddress

    try:
        run = RunAddress.parse(given)
    except AtollError:  # The caller reports it.
        return given
    for files in hosted_links(_folders_of(text)) if run.invitation is None else ():
        link = files.read()
        if link is not None and link.is_for(run.run_id):
            return RunAddress(run.run_id, run.peers, link.invitation(run.run_id)).with_secret()
    return given


def service_address(text: str, state: Path | None) -> str:
    """Return the argument for the command line of a service. A link is put into a private file."""
    from atoll.node.lookup.memory import PageMemory
    from atoll.node.lookup.page import page_url
    from atoll.protocol.wire.address import is_page_url, trim_address
    from atoll.protocol.wire.private_link import split_link

    given = trim_address(text)
    if not is_page_url(given) or split_link(given)[1] is None:
        return text
    return f"@{PageMemory(page_url(given), state).keep_link(given)}"


def joined_state(text: str) -> Path:
    """Return the default state folder of the node that was started with ``text``, whatever a page shows by now."""
    from atoll.protocol.wire import address

    given = address.read_address(text)
    if address.is_page_url(given):
        from atoll.node.lookup import resolver

        given = str(resolver.remembered(given, None) or read_address(given))
    return run_state(given, None)


def names_run(source: str) -> bool:
    """Return whether an argument that may also be a path is meant for :func:`read_address`."""
    from atoll.protocol.wire.address import is_page_url, trim_address

    trimmed = trim_address(source)
    return not os.path.isdir(source) and ("atoll:" in source or trimmed.startswith("@") or is_page_url(trimmed))


def run_state(address: str, state: Path | None, prefix: str = "", data: Path | list[Path] | None = None) -> Path:
    """Return the state folder to use, after checking that it is not inside the training data.

    The address is parsed first, so a malformed one is refused before anything is created.
    """
    from atoll.protocol.base.state_folder import default_state
    from atoll.protocol.wire.address import RunAddress

    parsed = RunAddress.parse(address)
    folder = state if state is not None else default_state(parsed.run_id, prefix)
    _check_outside(data, folder)
    return folder


def _check_outside(data: Path | list[Path] | None, folder: Path) -> None:
    for path in [data] if isinstance(data, Path) else data or ():
        from atoll.node.data.apart import check_apart

        check_apart(path, folder, "--state", folder=True)
