"""``atoll host --after``: starts a run with the key and the URL of an earlier one, and signs that it comes next."""

import itertools
from dataclasses import dataclass, replace
from pathlib import Path

from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.file_lock import is_locked
from atoll.protocol.base.state_folder import LOCK_FILE, folder_error
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.signed_manifest import load_signed
from atoll.protocol.wire.identity import load_identity
from atoll.protocol.wire.succession import FILE, MAX_EARLIER, Succession, read_succession

from ..folder import HostFolder, Settings
from ..options import HostOptions, ServerOptions
from .context import Host
from .signed_runs import SignedRuns, note_succession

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
    signed: SignedRuns

    @classmethod
    def read(cls, path: str, next_folder: str | None) -> EarlierRun:
        folder = HostFolder(Path(path))
        settings = folder.load() if folder.path.is_dir() else None
        if settings is None or not settings.run_id:
            raise UsageError(f"--after needs the state folder of an earlier `atoll host`, and {path} holds no such run")
        manifest = load_signed(folder.manifest)
        folders = [folder.path] if next_folder is None else [folder.path, Path(next_folder)]
        return cls(folder, settings, manifest, SignedRuns.find(manifest.run_id, manifest.owner, folders))

    @property
    def line(self) -> tuple[bytes, ...]:
        """The ids of all runs in which followers may be, with this one's last.

        Some can be newer than this one, such as a next run that was started with the wrong data.
        """
        own = self.manifest.run_id
        return *(run for run in self.signed.runs if run != own), own

    def is_followed_by(self, folder: HostFolder) -> bool:
        settings = folder.load()
        if settings is None or not settings.run_id:
            return False
        succession = _succession_in(folder, load_signed(folder.manifest))
        return succession is not None and succession.earlier[-1] == self.manifest.run_id

    def next_folder(self) -> HostFolder:
        """Return the folder in which the next run has been started, or else the first one without a run."""
        numbered = itertools.islice(self.folder.later_folders(), MAX_EARLIER)
        started = [folder for folder in numbered if self.is_followed_by(folder)]
        if started:  # A corrected run goes before the one that it has replaced.
            return min(started, key=lambda folder: self.signed.is_replaced(load_signed(folder.manifest).run_id))
        return next(folder for folder in self.folder.later_folders() if folder.held_run(folder.load()) is None)

    def check_next(self, manifest: Manifest) -> None:
        """Raise :class:`UsageError` if no node would follow from this run to that of ``manifest``."""
        run = manifest.run_id.hex()[:12]
        if manifest.owner != self.manifest.owner:
            raise UsageError(f"run {run} is signed with another key than the earlier run; sign it with that run's key")
        if manifest.run_id == self.manifest.run_id or self.signed.is_replaced(manifest.run_id):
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
    earlier = EarlierRun.read(given.call.after, given.call.state)
    folder = earlier.next_folder() if given.call.state is None else HostFolder(Path(given.call.state))
    if folder.path.resolve() == earlier.folder.path.resolve():
        raise UsageError(f"the next run needs a folder of its own; give another --state than {folder.path}")
    if is_locked(earlier.folder.path / LOCK_FILE):
        raise UsageError(f"the server in {earlier.folder.path} still has the URL; stop it, and disable any service")

    is_resumed = earlier.is_followed_by(folder)
    if given.call.manifest is not None and not is_resumed:
        earlier.check_next(load_signed(Path(given.call.manifest)))
    stored = folder.load()
    if folder.held_run(stored) is None:
        _check_admission(earlier, given)
    remembered = {} if stored is None else stored.options.by_name()
    options = earlier.settings.options.by_name()
    carried = {name: options[name] for name in OF_THE_MACHINE if name in options and name not in remembered}
    server = given.server.over(ServerOptions.pick(carried))
    if not is_resumed:
        server = replace(server, key=earlier.checked_key(given.server.key))
    return replace(given, call=replace(given.call, state=str(folder.path)), server=server)


def with_new_id(host: Host, manifest: Manifest) -> Manifest:
    """Number the name of a planned run if it would otherwise be an earlier one, as the same options give."""
    if host.given.call.after is None:
        return manifest
    line = EarlierRun.read(host.given.call.after, host.given.call.state).line
    owner = load_identity(host.key_file)
    numbered = (manifest.replace(name=f"{manifest.name[:56]}-{number}") for number in itertools.count(len(line) + 1))
    return next(draft for draft in itertools.chain([manifest], numbered) if draft.sign(owner).run_id not in line)


def sign_succession(host: Host, manifest: Manifest, key: Path | None) -> None:
    """With ``--after``, sign that the run in the folder replaces the earlier ones, and keep the receivers."""
    if host.given.call.after is None:
        return
    earlier = EarlierRun.read(host.given.call.after, host.given.call.state)
    folder = host.folder
    replaced = [run for run in earlier.line if run != manifest.run_id][-MAX_EARLIER:]
    if earlier.is_followed_by(folder):
        if not _must_sign_again(host, manifest, earlier, replaced, has_key=key is not None):
            return
    else:
        earlier.check_next(manifest)
        _keep_receivers(earlier.folder, folder)
    assert key is not None  # with_earlier_options has named it, and owners_key has compared it with the manifest.
    succession = Succession.sign(manifest.run_id, replaced, load_identity(key))
    note_succession(succession, earlier.folder.path)
    folder.write(FILE, f"{succession.to_text()}\n")
    _say_who_follows(host, manifest, earlier, replaced)


def _must_sign_again(
    host: Host, manifest: Manifest, earlier: EarlierRun, replaced: list[bytes], *, has_key: bool
) -> bool:
    """Return whether a resumed run's succession leaves followers behind. If that cannot be mended, warn."""
    if earlier.signed.is_replaced(manifest.run_id):
        print_warning(
            f"a later run has replaced run {manifest.run_id.hex()[:12]}, and nodes that have followed to that one "
            "do not come back; to lead them on, start a new run with --after and another --state"
        )
        return False
    succession = _succession_in(host.folder, manifest)
    assert succession is not None
    missing = [run for run in replaced if run not in succession.earlier]
    if not missing or len(succession.earlier) == MAX_EARLIER:
        return False
    if not has_key:
        print_warning(f"nodes that have followed to {_named(missing)} stay there; to lead them here, add --key")
    return has_key


def _keep_receivers(earlier: HostFolder, folder: HostFolder) -> None:
    if earlier.receivers.is_file() and not folder.receivers.exists():
        try:
            folder.write(folder.receivers.name, earlier.receivers.read_text("utf-8"))
        except OSError as error:
            raise folder_error(earlier.path, error) from None


def _say_who_follows(host: Host, manifest: Manifest, earlier: EarlierRun, replaced: list[bytes]) -> None:
    before = _succession_in(earlier.folder, earlier.manifest)
    runs = _named([run for run in replaced if before is None or run not in before.earlier])
    say = host.command_line.say
    if manifest.access.admit == "list":
        print_warning("`atoll node --follow` does not find a run with an access list; give its nodes the address")
    elif any(
        getattr(host.options, name) != getattr(earlier.settings.options, name) for name in ("public_name", "http")
    ):
        print_warning("--public-name or --http has changed; `atoll node --follow` asks only the URL that it was given")
    elif earlier.folder.link.is_private and not _keeps_link(earlier.folder, host.folder):
        print_warning("the earlier run's link does not lead to this one, so its followers need a new link or URL")
    elif host.folder.link.is_private and not earlier.folder.link.is_private:
        say(f"`atoll node --follow` leaves {runs} for this one once it is restarted with the link")
    elif manifest.access.admit == "ticket" and not host.folder.link.is_private:
        say(f"`atoll node --follow` leaves {runs} for this one, and needs a new invitation to join it")
    else:
        say(f"`atoll node --follow` goes on from {runs} to this one")
    say(f"You later resume this run with `{host.folder.start_command}`.")


def _keeps_link(earlier: HostFolder, folder: HostFolder) -> bool:
    before, now = earlier.link.read(), folder.link.read()
    return before is not None and now is not None and before.secret == now.secret


def _named(runs: list[bytes]) -> str:
    return " and ".join(f"run {run.hex()[:12]}" for run in runs)


def _check_admission(earlier: EarlierRun, given: HostOptions) -> None:
    """Keep a run whose members were chosen one by one from being followed by one with a shared link by mistake."""
    admit = earlier.manifest.access.admit
    is_personal = admit in ("ticket", "list") and not earlier.folder.link.is_private
    is_signed = given.call.manifest is not None or given.call.join is not None
    is_chosen = given.run.admit is not None or any("access.admit" in word for word in given.run.settings or ())
    if is_personal and not is_signed and not is_chosen:
        raise UsageError(f"the earlier run had --admit {admit}; repeat that, or give --admit link for one shared link")


def _succession_in(folder: HostFolder, manifest: Manifest) -> Succession | None:
    return read_succession(folder.path, manifest.run_id, manifest.owner)
