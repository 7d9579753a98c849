"""Keeps the licence of ``atoll host --license`` for the run's uploads and exports."""

import contextlib

import msgspec

from atoll.node.reporting.command_warnings import print_warning
from atoll.organiser.exports.licenses import own_terms, read_license
from atoll.protocol.archive.stated_license import FILE
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.filesystem import set_aside
from atoll.protocol.base.state_folder import folder_error

from .folder import HostFolder


def keep_license(folder: HostFolder, given: str) -> str:
    """Check ``--license``, and return the value to remember. A file is copied, so that a service finds it."""
    text = own_terms(given).texts.get("LICENSE")
    if text is None:
        return given
    copy = folder.path / "license.txt"
    try:
        # Even the licence stated so far may be the organiser's only copy.
        if copy.exists() and copy.read_bytes() != text.encode():
            print_warning(set_aside(copy))
    except OSError as error:
        raise folder_error(folder.path, error) from None
    return str(folder.write(copy.name, text))


def state_license(folder: HostFolder, remembered: str | None) -> None:
    """Write the remembered ``--license`` where the bootstrap peer and an export of the folder read it."""
    if remembered is None:
        with contextlib.suppress(OSError):
            (folder.path / FILE).unlink()
        return
    try:
        folder.write(FILE, msgspec.json.encode(read_license(remembered)).decode())
    except UsageError as error:
        print_warning(str(error))
