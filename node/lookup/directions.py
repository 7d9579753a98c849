"""What a peer knows about the way to a run's servers beyond its address: the run's page, and shortcuts.

They are kept in a file, so that they reach the processes that a node starts, and later starts without the URL.
"""

import contextlib
from collections.abc import Sequence
from pathlib import Path

import msgspec

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.private_files import make_private_folder, restrict
from atoll.protocol.base.state_folder import later_host_folders, state_home
from atoll.protocol.libp2p.peers import shortcuts
from atoll.protocol.wire.address import Multiaddr, RunAddress, peer_of
from atoll.protocol.wire.local_address import read_local_address
from atoll.protocol.wire.private_link import Secret

_MAX_BYTES = 1 << 15


class Directions(msgspec.Struct, frozen=True):
    page: str | None = None
    """The URL through which this machine has joined the run."""
    shortcuts: tuple[str, ...] = ()
    """Multiaddresses with peer ids; see :mod:`atoll.protocol.libp2p.peers.shortcuts`."""
    secret: Secret | None = None
    """That of the link, if the page was given as one."""


def remember(run: RunAddress, state: Path | None, page: str | None = None, secret: str | None = None) -> None:
    """Save this process's shortcuts to a run, its ``page`` and its link, or else those that were saved before."""
    known = read(run, state)
    found = tuple(f"{address}/p2p/{peer}" for peer in run.peer_ids for address in shortcuts.to(peer))
    directions = Directions(page or known.page, found or known.shortcuts, secret or known.secret)
    if directions != known:
        with contextlib.suppress(OSError, AtollError):  # The peer explains an unusable folder when it opens it.
            file = _file(run, state)
            make_private_folder(file.parent)
            if directions.secret is not None:
                restrict(file)
            replace_file(file, msgspec.json.encode(directions))


def read(run: RunAddress, state: Path | None) -> Directions:
    """Return what :func:`remember` has saved. A damaged file counts as none."""
    try:
        with _file(run, state).open("rb") as file:
            directions = msgspec.json.decode(file.read(_MAX_BYTES), type=Directions)
        for address in directions.shortcuts:
            Multiaddr.parse(address)
    except OSError, ValueError, RecursionError, msgspec.DecodeError, AtollError:
        return Directions()
    return directions


def add_saved_shortcuts(run: RunAddress, folders: Sequence[Path]) -> None:
    """Add the shortcuts that are saved in ``folders`` or the default one, unless this process has newer ones."""
    for state in (*folders, None):
        for address in read(run, state).shortcuts:
            if not shortcuts.to(peer_of(address)):
                shortcuts.add(address)


def add_hosted_shortcuts(run: RunAddress, folders: list[Path]) -> None:
    """Add shortcuts to the run's servers whose state is in ``folders`` or a default one."""
    with contextlib.suppress(OSError, AtollError):
        folders = [state_home() / "host", *later_host_folders(), *folders]
    local = [address for address in map(read_local_address, folders) if address and address.peer in run.peer_ids]
    for text in map(str, local):
        if text not in run.peers:
            shortcuts.add(text)


def _file(run: RunAddress, state: Path | None) -> Path:
    return (state_home() if state is None else state) / "pages" / f"{run.run_id.hex()[:16]}.json"
