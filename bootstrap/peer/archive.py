"""Sets up the archive of a bootstrap peer from its options and files."""

import contextlib
import json
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from atoll.protocol.base import units
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import ManifestError, PeerMisbehaved, StateError, UsageError, why_unreadable
from atoll.protocol.base.refusal_log import Events

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from atoll.protocol.archive.archive import Archive
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.status.updates import Expiry
    from atoll.protocol.wire.delegation import Grant
    from atoll.protocol.wire.identity import Signer

MANIFEST_FILE = "manifest.toml"
"""The copy of the manifest in the state folder, with which ``atoll export`` and ``atoll verify`` read the folder."""
DELEGATION_FILE = "delegation"
"""The file in the state folder from which the delegation is read, unless another one is named."""
MAX_TEXT = 4096
"""The most bytes that are read from a delegation file."""


@dataclass(frozen=True)
class ArchiveOptions:
    """The settings of ``atoll bootstrap --archive``."""

    budget: int
    """The limit in bytes for old checkpoints and averages."""
    anchor_every: float
    delegation: Path | None = None


def parse_size(text: str) -> int:
    """Return the bytes of a size such as ``20GB`` or ``1.5 TiB``. Raises :class:`UsageError` if it is malformed."""
    return units.parse_size(text, "--archive-size")


def read_delegation(path: Path, manifest: Manifest, signer: Signer) -> Grant:
    """Read a delegation, and check that the run's owner gave it to this peer. It may have expired.

    Raises:
        UsageError: The file is unreadable, or holds no such delegation.
    """
    from atoll.protocol.wire.delegation import check_grant, grant_from_text

    remedy = "create it with `atoll anchor delegate ADDRESS --key KEYFILE`, using the key that signed the manifest"
    try:
        with path.open("rb") as file:
            data = file.read(MAX_TEXT)
        # Windows editors and shells write UTF-16 or a byte order mark.
        encoding = "utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig"
        given = grant_from_text(data.decode(encoding, "replace"))
        check_grant(given, signer, manifest.first.run_id, manifest.owner)
    except OSError as error:
        raise UsageError(f"{why_unreadable(path, error)}; {remedy}") from None
    except PeerMisbehaved as error:
        raise UsageError(f"{path} holds {error}; {remedy}") from None
    if given.delegation.delegate != signer.peer_id:
        raise UsageError(
            f"{path} delegates to {given.delegation.delegate}, and this server is {signer.peer_id}; {remedy}"
        )
    return given


def check_archive(options: ArchiveOptions, manifest: Manifest, signer: Signer) -> None:
    """Raise :class:`UsageError` if the archive could not follow the run, or its named delegation is unusable."""
    if not manifest.admits(signer.peer_id):
        raise UsageError(
            f"the run {manifest.name} admits only listed peer ids, and nodes would not give this server their state; "
            f"add its peer id {signer.peer_id} to access.peers and sign the run again, or run `atoll bootstrap` "
            "without --archive"
        )
    if options.delegation is not None:
        read_delegation(options.delegation, manifest, signer)


def keep_manifest(folder: Path, manifest: Manifest) -> None:
    """Copy the run's manifest into a state folder, after the folder is known to belong to this run."""
    if not (folder / MANIFEST_FILE).exists():
        replace_file(folder / MANIFEST_FILE, manifest.first.to_toml().encode())


def check_folder(folder: Path, manifest: Manifest) -> None:
    """Raise :class:`StateError` if a folder is the archive of another run, whose first store may be gone."""
    with contextlib.suppress(ManifestError):
        kept = manifest.load(folder / MANIFEST_FILE)
        if kept.run_id != manifest.run_id:
            raise StateError(
                f"{folder} holds the state of run {kept.run_id.hex()[:12]}, this is run {manifest.run_id.hex()[:12]}; "
                "choose another folder with --state"
            )


def delegation_in(
    folder: Path, options: ArchiveOptions, manifest: Manifest, signer: Signer
) -> Callable[[], Grant | None]:
    """Return a function that reads the archive's current delegation with :func:`read_delegation`, if it has one."""
    path = options.delegation or folder / DELEGATION_FILE
    return lambda: read_delegation(path, manifest, signer) if options.delegation or path.exists() else None


def permission_expiry(
    folder: Path, options: ArchiveOptions | None, manifest: Manifest, signer: Signer
) -> Expiry | None:
    """Return when the archive's delegation expires, if it has one. The anchoring warns of one that is unusable."""
    from atoll.bootstrap.monitor.expiries import expiring_delegation
    from atoll.protocol.wire.delegation import may_pause

    if options is None:
        return None
    path = options.delegation or folder / DELEGATION_FILE
    with contextlib.suppress(UsageError):
        given = read_delegation(path, manifest, signer)
        return expiring_delegation(given.delegation, path, may_pause=may_pause(given, signer, manifest.owner))
    return None


def describe_archive(archive: Archive, options: ArchiveOptions, folder: Path) -> str:
    """Return the line that tells the organiser what the archive holds and whether it anchors."""
    from atoll.protocol.wire.delegation import may_pause

    head = archive.head
    holds = f"holds the run up to outer step {head.outer_step}" if head.height or head.outer_step else "is empty"
    path = options.delegation or folder / DELEGATION_FILE
    anchors = f"to let it sign the history, put the output of `atoll anchor delegate` in {path}"
    with contextlib.suppress(UsageError):
        given = read_delegation(path, archive.peer.manifest, archive.peer.signer)
        expires, powers = given.delegation.expires, "sign the history"
        if may_pause(given, archive.peer.signer, archive.peer.manifest.owner):
            powers = "sign the history, and to pause on divergence,"
        until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(min(expires, 1 << 35)))
        anchors = f"its delegation to {powers} {'ends' if expires > time.time() else 'ended'} on {until}"
    return f"the server {holds}, and keeps up to {options.budget / 1e9:g} GB of old states and averages; {anchors}"


def archive_events(write: Events, warn: Callable[[str], None]) -> Events:
    """Return a function that logs the archive's events, and passes its warnings to ``warn`` instead."""

    def events(event: str, /, **fields: Any) -> None:
        if event == "warning":
            warn(str(fields["message"]))
            return
        write(event, **fields)
        if event == "named":
            warn(_describe_named(fields["peer"], fields["failures"], is_removed=fields["removed"]))

    return events


def _describe_named(peer: str, failures: list[str], *, is_removed: bool) -> str:
    found = f"the node {peer} has failed {len(failures)} audits: {'; '.join(failures)}."
    if is_removed:
        return f"{found} It was removed from the run, which `atoll run unban ADDRESS {peer}` undoes"
    return (
        f"{found} It stays in the run without further credit, until you remove it with `atoll run ban ADDRESS {peer}`"
    )


def pinned_initial(manifest: Manifest, files: Path) -> NDArray[np.float32] | None:
    """Return the initial weights in the run's files, unverified, or None if only model code could assemble them.

    The files of a run on a user's own module list its tensors in order, which is all that is needed.
    """
    import numpy as np
    from safetensors import SafetensorError, safe_open

    def pinned(field: str, name: str) -> Path:
        listing = json.loads((files / Path(str(manifest.model[field])).name).read_bytes())
        return files / Path({entry["name"]: entry["sha256"] for entry in listing}[name]).name

    try:
        inventory = json.loads(pinned("config_hash", "config.json").read_bytes())
        params, at = np.zeros(manifest.layout.parameters, np.float32), 0
        with safe_open(pinned("initial_hash", "initial.safetensors"), "np") as tensors:
            # A gap of zeros separates the buffers from the parameters in runs with the sparse codec.
            gap = [name for name in tensors.keys() if name == ".gap"]  # noqa: SIM118
            for name in (*inventory["parameters"], *gap, *inventory["buffers"]):
                tensor = tensors.get_tensor(name).reshape(-1)
                params[at : at + tensor.size] = tensor
                at += tensor.size
    except OSError, ValueError, LookupError, TypeError, SafetensorError:
        return None
    return params
