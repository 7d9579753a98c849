"""The state folder of ``atoll host``. It is a bootstrap peer's, with the manifest and the server's settings added."""

import contextlib
import itertools
import json
import os
import re
import shlex
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import msgspec
from blake3 import blake3

from atoll.node.models.catalog import local_initial
from atoll.node.models.files import link, looking_in
from atoll.node.reporting.command_warnings import print_warning
from atoll.organiser.anchor import delegate_anchoring, save_delegation
from atoll.protocol.archive.history import HISTORY_FOLDER, write_initial
from atoll.protocol.base.disk import FolderDisk, replace_file
from atoll.protocol.base.errors import ManifestError, PeerMisbehaved, StateError
from atoll.protocol.base.filesystem import set_aside
from atoll.protocol.base.state_folder import OBSERVER_FOLDER, folder_error, state_home
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.signed_manifest import load_signed
from atoll.protocol.sync.file_list import CONVERTED
from atoll.protocol.sync.files import files_beside
from atoll.protocol.watch.link_files import LinkFiles
from atoll.protocol.wire import succession
from atoll.protocol.wire.address import RunAddress, read_address
from atoll.protocol.wire.delegation import Grant, grant_from_text, may_pause
from atoll.protocol.wire.identity import Ed25519Signer, load_identity, load_or_create_identity
from atoll.protocol.wire.ticket import LATEST, Invitation
from atoll.protocol.wire.transport import PeerId

from . import PORT
from .options import DateOptions, OptionGroup, PlanArguments, ServerOptions, local_paths

DELEGATION_DAYS = 365
MAX_SETTINGS = 1 << 20
"""The most bytes that are read from ``host.json``."""
_Time = Annotated[float, msgspec.Meta(ge=0, le=2**35)]


class Settings(msgspec.Struct):
    """The content of ``host.json``. Options are stored by the names of their parameters."""

    run_id: str = ""
    """It is empty until the manifest is complete."""
    planned: PlanArguments | None = None
    """The options from which the run was planned, or None if it came from elsewhere."""
    options: ServerOptions = msgspec.field(default_factory=ServerOptions)
    """The server's options: those that were given last, over those that were chosen for this run and machine."""
    observer_memory: int = 0
    """The bytes of RAM that the server needs with an observer."""
    model_files: int = 0
    """The bytes of a pretrained model's download."""
    observer_files: int = 0
    """The further bytes of the model that only an observer downloads."""
    until: _Time | None = None
    """The Unix time at which a run that was planned with ``--days`` or ``--until`` should end."""
    since: _Time | None = None
    """The Unix time at which the run got its first date."""
    moved_by: DateOptions | None = None
    """The ``--days`` or ``--until`` that has last replaced the planned one."""
    hours: str = ""
    """The ``--expected-hours`` that were given last, with their time zone unless 0.7.0 has stored them."""
    signed_until: int = 0
    """The run's ``tuning.until`` at the last start. Another value is newer than ``until``."""
    traffic: str = ""
    """What the plan has said of the server's traffic."""
    audits: str = ""
    """What the plan has said of the audits."""
    link_source: str = ""
    """The ``run.files`` from which a trial has its link and identity, as long as it is a trial."""

    @property
    def needs_data_copy(self) -> bool:
        """Whether ``--data`` names this server's copy, because the run is from elsewhere or its data has moved."""
        if self.planned is None:
            return True
        return any(os.path.isabs(path) and not os.path.exists(path) for path in local_paths(self.planned.data))


class _StoredOptions(msgspec.Struct):
    """The options in ``host.json`` before they are checked."""

    options: dict[str, object] = {}


@dataclass(frozen=True)
class HostFolder:
    """The files of a server. ``path`` is absolute."""

    path: Path

    @property
    def manifest(self) -> Path:
        return self.path / "run.toml"

    @property
    def files(self) -> Path:
        """The files that the manifest pins."""
        return files_beside(self.manifest)

    @property
    def uploads(self) -> Path:
        """The data that came from the owner or from other servers."""
        return self.path / "files"

    @property
    def address(self) -> Path:
        """The run's address, which the bootstrap peer keeps up to date."""
        return self.path / "address"

    @property
    def delegation(self) -> Path:
        return self.path / "delegation"

    @property
    def invitation(self) -> Path:
        """The observer's invitation, in a run with tickets."""
        return self.path / "observer.invitation"

    @property
    def guest_invitation(self) -> Path:
        """The invitation with which the server measures and tunes a run with tickets. It lets nobody train."""
        return self.path / "guest.invitation"

    @property
    def link(self) -> LinkFiles:
        return LinkFiles(self.path)

    @property
    def can_invite_observer(self) -> bool:
        return self.invitation.exists() or self.link.read() is not None

    def own_invitation(self, run_id: bytes, *, is_reading: bool = False) -> Invitation | None:
        """Return the ticket of the observer, or of the server's commands that only read. Raises :class:`AtollError`.

        A second server of a private run has only the link's, which changes with the link.
        """
        files = [self.guest_invitation, self.invitation] if is_reading else [self.invitation]
        for file in files:
            if file.exists():
                return RunAddress.parse(read_address(f"@{file}")).invitation
        link = self.link.read()
        return None if link is None else link.invitation(run_id)

    @property
    def identity(self) -> Path:
        return self.path / "identity.key"

    @property
    def receivers(self) -> Path:
        """The URLs of ``--notify``."""
        return self.path / "notify"

    @property
    def start_command(self) -> str:
        """The command that resumes the run in this folder."""
        with contextlib.suppress(StateError):  # A user without a home has no default folder.
            if self.path == state_home() / "host":
                return "atoll host"
        return f"atoll host --state {shlex.quote(str(self.path))}"

    def later_folders(self) -> Iterator[HostFolder]:
        """Yield the folders for further runs without end: ``host-2``, ``host-3`` and so on."""
        first = re.sub(r"(?<=/host)-\d+$", "", str(self.path))  # host-2 is followed by host-3.
        return (HostFolder(Path(f"{first}-{number}")) for number in itertools.count(2))

    def peer_id(self) -> PeerId:
        """Return the id of the bootstrap peer, whose identity is created if necessary."""
        return load_or_create_identity(self.identity).peer_id

    def observer_id(self) -> PeerId:
        """Return the id that the server's observer has, or will have."""
        file = self.path / OBSERVER_FOLDER / "identity.key"
        return load_identity(file).peer_id if file.exists() else self._derived_observer().peer_id

    def give_observer_identity(self) -> None:
        """Write the observer's identity, unless it has one."""
        file = self.path / OBSERVER_FOLDER / "identity.key"
        load_or_create_identity(file, self._derived_observer())

    def _derived_observer(self) -> Ed25519Signer:
        """The manifest may name the observer, so the server's ``identity.key`` must be enough to restore it."""
        secret = load_or_create_identity(self.identity).marshal()
        return Ed25519Signer.from_seed(blake3(secret, derive_key_context="atoll host observer identity 1").digest())

    def load(self) -> Settings | None:
        """Return the stored settings, if there are any. Raises :class:`StateError` if they are damaged."""
        file = self.path / "host.json"
        try:
            with file.open("rb") as stream:
                stored = json.loads(stream.read(MAX_SETTINGS))
            for name, value in msgspec.convert(stored, _StoredOptions).options.items():
                if not ServerOptions.accepts(name, value):
                    raise StateError(f"{file} has an invalid option {name!r}; remove it there")
            return msgspec.convert(stored, Settings)
        except FileNotFoundError:
            return None
        except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
            raise StateError(
                f"{file} cannot be read ({error}); correct it, or delete it and start with --manifest {self.manifest}"
            ) from None

    def save(self, settings: Settings) -> None:
        # Unlike msgspec, json can hold a path that is not UTF-8.
        text = json.dumps(msgspec.structs.asdict(settings), indent=2, default=OptionGroup.by_name)
        self.write("host.json", text + "\n")

    def write(self, name: str, text: str) -> Path:
        """Replace a file in the folder, and return its path."""
        file = self.path / name
        try:
            file.parent.mkdir(exist_ok=True)
            replace_file(file, os.fsencode(text), durable=True)
        except OSError as error:
            raise folder_error(self.path, error) from None
        return file

    def held_run(self, settings: Settings | None) -> str | None:
        """Return the id of the run that any of atoll's peers has used this folder for, "" if it is unknown, or None."""
        if settings is not None:
            return settings.run_id or None
        for file in (self.path / "manifest.toml", self.manifest):
            with contextlib.suppress(ManifestError):
                return Manifest.load(file).run_id.hex()
        with contextlib.suppress(OSError, ValueError):
            return self.address.read_text("utf-8").partition("@")[0].removeprefix("atoll:")
        return "" if self.manifest.exists() or (self.path / "store").exists() else None

    def other_run(self, held: str, difference: str) -> StateError:
        """Return the error for a command line that asks for another run than the one with the id ``held``."""
        run = f"run {held[:12]}" if held else "another run"
        advice = "for a new run, choose another folder with --state"
        if (self.path / succession.FILE).exists():  # Without --after, the new run would even get another key.
            advice += f". Nodes that follow you go on to it only if you give --after, for example with {self.path}"
        return StateError(f"{self.path} holds {run}, {difference}; {advice}")

    def copy_manifest(self, source: Path) -> None:
        """Copy a manifest and the files that it pins into the folder."""
        try:
            pinned = files_beside(source)
            for file in (*pinned.glob("*"), *pinned.glob(f"{CONVERTED}/*")):
                if file.is_file():
                    link(file, self.files / file.relative_to(pinned))
            content = source.read_bytes()
            if self.manifest.exists() and self.manifest.read_bytes() != content:
                print_warning(set_aside(self.manifest))
            replace_file(self.manifest, content, durable=True)
        except OSError as error:
            raise folder_error(self.path, error) from None

    def store_initial(self, manifest: Manifest) -> bool:
        """Give the archive the initial weights, and return whether this machine has them.

        The bootstrap peer has no model code. It would fetch them from the volunteers, and not help before it has them.
        """
        has_all = True
        for chain in manifest.chains:
            with looking_in(self.files):
                state = local_initial(chain)
            if state is None:
                has_all = False
                continue
            with contextlib.closing(FolderDisk(self.path / chain.subfolder / HISTORY_FOLDER)) as disk:
                write_initial(disk, chain, state.params)
        return has_all

    def delegate(self, manifest: Manifest, key: Path, public: str, *, is_pausing: bool | None = None) -> None:
        """Let this server anchor, unless it has such a delegation that is in force.

        Args:
            manifest: The run.
            key: The owner's key.
            public: The server's multiaddress.
            is_pausing: Whether it may also pause a run that diverges. By default, that stays as it is.
        """
        could_pause = self.may_pause(manifest)
        is_pausing = could_pause if is_pausing is None else is_pausing
        if not self.is_delegated() or is_pausing != could_pause:
            address = RunAddress(manifest.run_id, [f"{public}/p2p/{self.peer_id()}"])
            made = delegate_anchoring(str(address), key, DELEGATION_DAYS, None, pausing=is_pausing)
            save_delegation(self.delegation, made["delegation"])

    def invite_guest(self, manifest: Manifest, key: Path) -> None:
        """Sign :attr:`guest_invitation` with the owner's key. Its address is a placeholder."""
        own = self.peer_id()
        invitation = Invitation.issue(manifest.run_id, load_identity(key), [own], uses=0, expires=LATEST)
        address = RunAddress(manifest.run_id, [f"/ip4/127.0.0.1/tcp/{PORT}/p2p/{own}"], invitation)
        self.write(self.guest_invitation.name, f"{address.with_secret()}\n")

    @property
    def public_invitation(self) -> Path:
        """The invitation that the page publishes in a run whose seats are earned."""
        return self.path / "public.invitation"

    def invite_strangers(self, manifest: Manifest, key: Path) -> None:
        """Sign :attr:`public_invitation` with the owner's key. Its address is a placeholder."""
        own = self.peer_id()
        invitation = Invitation.public(manifest.run_id, load_identity(key), [own])
        address = RunAddress(manifest.run_id, [f"/ip4/127.0.0.1/tcp/{PORT}/p2p/{own}"], invitation)
        self.write(self.public_invitation.name, f"{address.with_secret()}\n")

    def newest_phase(self) -> Phase:
        """Return the newest phase that the bootstrap peer has stored."""
        return PhaseLog.read(self.path, load_signed(self.manifest), Ed25519Signer.generate()).newest

    def _grant(self) -> Grant | None:
        with contextlib.suppress(OSError, ValueError, PeerMisbehaved):
            return grant_from_text(self.delegation.read_text("utf-8-sig"))
        return None

    def is_delegated(self) -> bool:
        """Return whether the folder holds a delegation that has not expired."""
        given = self._grant()
        return given is not None and given.delegation.expires > time.time()

    def may_pause(self, manifest: Manifest) -> bool:
        """Return whether the folder's delegation, expired or not, is one that lets the server pause the run."""
        given = self._grant()
        return given is not None and may_pause(given, Ed25519Signer.generate(), manifest.owner)
