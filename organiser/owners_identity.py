"""Lets the owner's commands connect under the owner's id. With an access list, no temporary id gets commits."""

from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.wire.address import RunAddress


def reads_as_owner(manifest: Manifest, address: RunAddress) -> bool:
    """Return whether a command needs the owner's id to read commits, and no peer of the run is using that id."""
    is_in_use = manifest.owner in (*manifest.access.peers, *address.peer_ids)
    return manifest.access.admit == "list" and not is_in_use


def link_identity(folder: Path, key: Path) -> Path:
    """Create and return a folder whose identity is ``key``. A link leaves no copy of the key behind."""
    folder.mkdir()
    (folder / "identity.key").symlink_to(key.resolve())
    return folder
