"""Notices that the organiser has changed a run's data, and names the ways to train on it."""

import os
import shlex
import time
from dataclasses import replace
from pathlib import Path

from blake3 import blake3

from atoll.node.data.pinned import locate_copy
from atoll.node.models.data_config import DataConfig
from atoll.node.reporting.command_warnings import print_warning
from atoll.organiser.data.preparation.pinned import find_originals
from atoll.organiser.drafts.data_checks import privacy_warnings, sharing_notes
from atoll.protocol.base.errors import DataChanged, DataError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.data_pieces import LOCAL_SOURCES, locate_pieces, read_list
from atoll.protocol.sync.file_list import are_numbered, hash_range, local_paths, parse_index, parse_text_list, walk
from atoll.protocol.wire import succession

from ..folder import HostFolder
from ..options import PlanArguments, ServerOptions
from .context import Host

_OF_THE_RUN = ("publish", "invitation", "delegation", "peer", "tensorboard")
"""How the names begin of the server's options that do not carry over to another run."""


def warn_of_private_files(host: Host) -> None:
    """Warn if a run that an earlier release has signed shares more than what is trained."""
    for warning in privacy_warnings(host.folder.newest_phase().manifest, host.folder.files, host.folder.uploads):
        print_warning(warning)


def point_to_shared_text(host: Host) -> None:
    """Say how to read what the run shares, because no rule finds all that is private."""
    for note in sharing_notes(host.folder.newest_phase().manifest, host.folder.files, host.folder.uploads):
        host.command_line.say(note)


def check_data(host: Host) -> None:
    """Compare the files with those that the run has pinned. Raises :class:`DataError` if the server must not start."""
    planned = host.settings.planned
    if planned is None or host.settings.needs_data_copy:
        return
    phase = host.folder.newest_phase()
    data = DataConfig.from_table(phase.manifest.data)
    first_data = DataConfig.from_table(phase.first.data)
    if data.source not in LOCAL_SOURCES or data.path != first_data.path:
        return
    # Only a live run can get other data, so its server has to start without the old files.
    can_be_changed = host.folder.address.exists()
    wants_new_data = host.given.run.data is not None
    try:
        added = _added_file(host, phase.manifest)
    except DataChanged as error:
        finding = f"{error.file} has changed or gone since the run was signed"
        is_refused = data == first_data and (wants_new_data or not can_be_changed)
    except DataError, OSError:
        return  # The bootstrap peer reports what it cannot find.
    else:
        if added is None:
            return
        finding = f"{added} is newer than the run, which does not train on it"
        is_refused = False

    if not is_refused:
        print_warning(finding)
    lines = _changing_the_run(host, planned, is_starting=not is_refused) if can_be_changed else []
    if is_refused or wants_new_data:
        lines += _new_runs(host, planned)
    for line in lines:
        host.command_line.say(line)
    if is_refused:
        raise DataError(f"{finding}; choose one of the ways above, or restore the file")


def _added_file(host: Host, manifest: Manifest) -> Path | None:
    """Return a new file of the same kind as the pinned ones. Raises :class:`DataChanged` if one of those differs."""
    data = DataConfig.from_table(manifest.data).located(host.folder.files)
    name = Path(str(data.files)).name
    folder = host.folder.files if (host.folder.files / name).exists() else host.folder.uploads
    pinned_at = (folder / name).stat().st_mtime_ns
    roots = [root.expanduser() for root in local_paths(data.path, data.val_path)]
    files = [path for root in roots for _, path in walk(root)]
    written = [path for path in files if path.exists() and path.stat().st_ctime_ns >= pinned_at]
    folders = (Path(parent) for root in roots for parent, _, _ in os.walk(root))
    may_lack_file = any(path.stat().st_ctime_ns >= pinned_at for path in folders)
    if not written and not may_lack_file:  # Hashing a large corpus takes minutes.
        return None
    listing = read_list(manifest.data, folder)
    pinned: set[Path] | None
    if data.source == "text":
        pinned = _text_files(manifest, listing, roots, written)
    elif are_numbered(file.name for file in parse_index(listing)):
        pinned = find_originals(name, roots, folder)
    else:
        pinned = set(locate_copy(parse_index(listing), roots, folder=folder))
    if pinned is None:
        return None
    suffixes = {path.suffix for path in pinned}
    return next((path for path in written if path not in pinned and path.suffix in suffixes), None)


def _text_files(manifest: Manifest, listing: bytes, roots: list[Path], written: list[Path]) -> set[Path]:
    """Return the files of a ``text`` source. Its list has only numbers, so an error names the file by its date."""
    try:
        return {piece.path for piece in locate_pieces(manifest.data, listing, roots)}
    except DataChanged as error:
        if not are_numbered(parse_text_list(listing)):
            raise
        digests = set(parse_text_list(listing).values())
        changed = (str(path) for path in written if hash_range(path, blake3()) not in digests)
        raise DataChanged(str(error), next(changed, f"a file of {roots[0]}")) from None


def _changing_the_run(host: Host, planned: PlanArguments, *, is_starting: bool) -> list[str]:
    key = host.key_file if host.key_file.exists() else "owner.key"
    words = [f"@{host.folder.address}", f"--key={key}", *(f"--data={source}" for source in planned.data or ())]
    if is_starting:
        lines = ["To give this run the new data, in another terminal:"]
    else:
        lines = [
            "To give this run the new data, start its server, and change the run in another terminal:",
            _command("host", f"--state={host.folder.path}"),
        ]
    return [
        *lines,
        _command("run", "set", *words),
        "If the run has finished, replace the last command with:",
        _command("run", "extend", *words, "--epochs=1"),
    ]


def _new_runs(host: Host, planned: PlanArguments) -> list[str]:
    """Return the commands for another run. They repeat the options, so that a private run stays private."""
    server = {name: value for name, value in host.given.server.by_name().items() if not name.startswith(_OF_THE_RUN)}
    server["public_name"] = host.options.public_name
    server["upnp"] = host.options.upnp
    if host.options.http != ServerOptions().http_or_default:
        server["http"] = host.options.http
    if host.options.listen != ServerOptions().listen_or_default:
        server["listen"] = host.options.listen
    state = next(str(folder.path) for folder in host.folder.later_folders() if not os.path.lexists(folder.path))
    server["state"] = state
    if host.given.call.after is not None or (host.folder.path / succession.FILE).exists():
        server["after"] = str(host.folder.path)  # The nodes that have followed to this run would otherwise stay in it.
    if (host.settings.until or 0) < time.time():
        planned = replace(planned, until=None)
    continued = replace(
        planned,
        init_from=str(host.folder.path),
        preset=None,
        model=None,
        from_scratch=None,
        lora=None,
        tokenizer=None,
        settings=[word for word in planned.settings or () if not word.startswith("model.")],
    )
    return [
        "To continue from its trained model in a new run, while this server is stopped:",
        _command("host", *host.command_line.words("host", continued.by_name() | server)),
        "To start anew instead:",
        _command("host", *host.command_line.words("host", planned.by_name() | server)),
        f"A new run has its own folder, so you later resume it with `{HostFolder(Path(state)).start_command}`.",
    ]


def _command(*words: str) -> str:
    return f"    atoll {shlex.join(words)}"
