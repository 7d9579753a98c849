"""Gives a run's first server the identity and the link that were prepared when the manifest was signed.

Tickets name the servers that accept them, and only a server's state folder knows which ones have been revoked. A new
folder with the same identity would accept them all again. So the folders that get the identity are noted, and a
further one gets it only while all of those show that nothing has been revoked. A folder that is lost, or is on
another machine, cannot show that. A trial therefore withdraws its note when it ends, if it has revoked nothing.
"""

import contextlib
import os
from pathlib import Path

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.private_files import make_private_folder
from atoll.protocol.base.state_folder import folder_error, state_home
from atoll.protocol.membership.ticket_file import TicketFile
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import load_identity, load_or_create_identity
from atoll.protocol.wire.private_link import PrivateLink

from .hosted_links import noted_folders
from .link_files import LinkFiles, PreparedLink


def give_prepared_link(run_files: Path, state: Path, manifest: Manifest) -> str | None:
    """Copy the prepared identity and link, if any, into a state folder that has no link. Raises :class:`AtollError`.

    Returns:
        Why the folder must not have them, or None. The words continue "the link of run.toml".
    """
    prepared = PreparedLink(run_files)
    files = LinkFiles(state)
    link = prepared.read(manifest)
    if link is None or files.is_private:
        return None
    identity = load_identity(prepared.identity)
    earlier = _read_notes(_note_files(prepared, identity.peer_id))
    for folder in (*earlier, *_folders_of_server(link)):
        if obstacle := _obstacle_in(folder, link, manifest):
            return obstacle
    server = load_or_create_identity(state / "identity.key", identity)
    if not link.issue.ticket.names(server.peer_id):
        return f"was signed for another server than {state / 'identity.key'}"
    try:
        files.write(link)
    except OSError as error:
        raise folder_error(state, error) from None
    note_server(run_files, state, identity.peer_id)
    return None


def note_server(run_files: Path, state: Path, server: str) -> None:
    """Note that a state folder has the prepared identity, whose peer id is ``server``."""
    notes = _note_files(PreparedLink(run_files), server)
    folders = _read_notes(notes)
    _write_notes(notes, list(dict.fromkeys([*folders, state.absolute()])))


def withdraw_note(run_files: Path, state: Path, server: str, manifest: Manifest) -> None:
    """Undo :func:`note_server` for a server that has stopped, unless it has revoked anything."""
    prepared = PreparedLink(run_files)
    link = prepared.read(manifest)
    if link is None or _obstacle_in(state, link, manifest):
        return
    notes = _note_files(prepared, server)
    _write_notes(notes, [folder for folder in _read_notes(notes) if folder != state.absolute()])


def _obstacle_in(folder: Path, link: PrivateLink, manifest: Manifest) -> str | None:
    if LinkFiles(folder).read() != link:
        return f"may have been replaced, because the server in {folder} is missing or no longer has it"
    if TicketFile(folder, manifest.run_id).has_revocations():
        return f"would bring back the invitations that the server in {folder} has revoked"
    return None


def _note_files(prepared: PreparedLink, server: str) -> list[Path]:
    """Return where the folders are noted: beside the link, and for this user, since the first may be read-only."""
    notes = [prepared.folder / f"{server}.folders"] if prepared.exists else []
    with contextlib.suppress(AtollError):  # The user has no home folder.
        notes.append(state_home() / "pages" / f"{server}.folders")
    return notes


def _read_notes(notes: list[Path]) -> list[Path]:
    names: list[bytes] = []
    for note in notes:
        with contextlib.suppress(OSError):
            names += note.read_bytes().split(b"\0")
    return [Path(os.fsdecode(name)) for name in dict.fromkeys(names) if name]


def _write_notes(notes: list[Path], folders: list[Path]) -> None:
    for note in notes:
        with contextlib.suppress(OSError):  # A container may have run.files on a read-only volume.
            make_private_folder(note.parent)
            replace_file(note, b"\0".join(map(bytes, folders)), durable=True)


def _folders_of_server(link: PrivateLink) -> list[Path]:
    """Return this user's server folders that have the link's identity. Up to 0.12, no note tells of them."""
    found = []
    for folder in noted_folders():
        with contextlib.suppress(OSError, AtollError):
            if link.issue.ticket.names(load_identity(folder / "identity.key").peer_id):
                found.append(folder.resolve())
    return found
