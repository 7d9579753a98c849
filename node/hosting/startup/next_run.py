"""``atoll host --after``: starts a run with the key and the URL of an earlier one, and signs that it comes next."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from atoll.node.monitor.command_warnings import print_warning
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.file_lock import is_locked
from atoll.protocol.base.state_folder import LOCK_FILE, folder_error
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.signed_manifest import load_signed
from atoll.protocol.wire.identity import load_identity
from atoll.protocol.wire.succession import FILE, Succession, read_succession

from ..folder import HostFolder, Settings
from ..options import HostOptions, ServerOptions
from .context import Host

OF_THE_MACHINE = (
    "public_name", "listen", "announce", "http", "upnp", "trusted_proxies", "skip_check", "relay_rate", "max_upload",
    "max_download", "server_traffic", "contact",
)  # fmt: skip
"""The server's options that carry over. The others were chosen for the earlier run."""


@dataclass(frozen=True)
class EarlierRun:
    """The run in the folder of ``--after``."""

    folder: HostFolder
    settings: Settings
    manifest: Manifest

    @classmethod
    def read(cls, path: str) -> EarlierRun:
        folder = HostFolder(Path(path))
        settings = folder.load() if folder.path.is_dir() else None
        if settings is None or not settings.run_id:
            raise UsageError(f"--after needs the state folder of an earlier `atoll host`, and {path} holds no such run")
        return cls(folder, settings, load_signed(folder.manifest))

    @property
    def line(self) -> tuple[bytes, ...]:
        """The ids of the runs before this one, and then its own."""
        succession = _succession_in(self.folder, self.manifest)
        before = () if succession is None else succession.earlier
        return *before, self.manifest.run_id

    def is_followed_by(self, folder: HostFolder) -> bool:
        settings = folder.load()
        if settings is None or not settings.run_id:
            return False
        succession = _succession_in(folder, load_signed(folder.manifest))
        return succession is not None and succession.earlier[-1] == self.manifest.run_id

    def next_folder(self) -> HostFolder:
        """Return the folder in which the next run has been started, or else the first one without a run."""
        folders = self.folder.later_folders()
        return next(one for one in folders if self.is_followed_by(one) or one.held_run(one.load()) is None)

    def check_next(self, manifest: Manifest) -> None:
        """Raise :class:`UsageError` if no node would follow from this run to that of ``manifest``."""
        run = manifest.run_id.hex()[:12]
        if manifest.owner != self.manifest.owner:
            raise UsageError(f"run {run} has another owner than the earlier run; sign it with that run's key")
        if manifest.run_id in self.line:
            raise UsageError(f"run {run} has had its turn, and nodes never go back to it; sign it under a new name")

    def checked_key(self, given: str | None) -> str:
        """Return the file with the key of this run's owner."""
        owner = self.manifest.owner
        file = Path(given or self.settings.options.key or self.folder.path / "owner.key")
        if given is None and not file.exists():
            raise UsageError(f"the next run needs the same key, which is no longer in {file}; give it with --key")
        holder = load_identity(file).peer_id
        if holder != owner:
            raise UsageError(f"{file} is the key of {holder}, and the earlier run belongs to {owner}; use that key")
        return str(file)


def with_earlier_options(given: HostOptions) -> HostOptions:
    """Return the options of a call, completed by the folder, the key and the server's options of ``--after``."""
    if given.call.after is None:
        return given
    earlier = EarlierRun.read(given.call.after)
    folder = earlier.next_folder() if given.call.state is None else HostFolder(Path(given.call.state))
    if folder.path.resolve() == earlier.folder.path.resolve():
        raise UsageError(f"the next run needs a folder of its own; give another --state than {folder.path}")
    if is_locked(earlier.folder.path / LOCK_FILE):
        raise UsageError(f"the server in {earlier.folder.path} still has the URL; stop it, and disable any service")

    if given.call.manifest is not None:
        earlier.check_next(load_signed(Path(given.call.manifest)))
    stored = folder.load()
    if folder.held_run(stored) is None:
        _check_admission(earlier, given)
    remembered = {} if stored is None else stored.options.by_name()
    options = earlier.settings.options.by_name()
    carried = {name: options[name] for name in OF_THE_MACHINE if name in options and name not in remembered}
    server = given.server.over(ServerOptions.pick(carried))
    if not earlier.is_followed_by(folder):
        server = replace(server, key=earlier.checked_key(given.server.key))
    return replace(given, call=replace(given.call, state=str(folder.path)), server=server)


def with_new_id(host: Host, manifest: Manifest) -> Manifest:
    """Number the name of a planned run if it would otherwise be an earlier one, as the same options give."""
    if host.given.call.after is None:
        return manifest
    line = EarlierRun.read(host.given.call.after).line
    if manifest.sign(load_identity(host.key_file)).run_id not in line:
        return manifest
    return manifest.replace(name=f"{manifest.name[:56]}-{len(line) + 1}")


def sign_succession(host: Host, manifest: Manifest, key: Path | None) -> None:
    """With ``--after``, sign that the run in the folder replaces the earlier one, and keep the receivers."""
    if host.given.call.after is None:
        return
    earlier = EarlierRun.read(host.given.call.after)
    folder = host.folder
    if earlier.is_followed_by(folder):
        return
    earlier.check_next(manifest)
    assert key is not None  # with_earlier_options has named it, and owners_key has compared it with the manifest.
    folder.write(FILE, f"{Succession.sign(manifest.run_id, earlier.line, load_identity(key)).to_text()}\n")
    if earlier.folder.receivers.is_file() and not folder.receivers.exists():
        try:
            folder.write(folder.receivers.name, earlier.folder.receivers.read_text("utf-8"), is_secret=True)
        except OSError as error:
            raise folder_error(earlier.folder.path, error) from None
    if any(getattr(host.options, name) != getattr(earlier.settings.options, name) for name in ("public_name", "http")):
        print_warning("--public-name or --http has changed; `atoll node --follow` asks only the URL that it was given")
    host.command_line.say(
        f"`atoll node --follow` goes on from run {earlier.manifest.run_id.hex()[:12]} to this one, which you later "
        f"resume with `{folder.start_command}`"
    )


def _check_admission(earlier: EarlierRun, given: HostOptions) -> None:
    """Keep a closed run from being followed by an open one by mistake, at a URL that many know."""
    admit = earlier.manifest.access.admit
    is_signed = given.call.manifest is not None or given.call.join is not None
    is_chosen = given.run.admit is not None or any("access.admit" in word for word in given.run.settings or ())
    if admit != "open" and not is_signed and not is_chosen:
        raise UsageError(f"the earlier run had --admit {admit}; repeat that, or give --admit open to let anybody join")


def _succession_in(folder: HostFolder, manifest: Manifest) -> Succession | None:
    return read_succession(folder.path, manifest.run_id, manifest.owner)
