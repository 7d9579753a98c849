"""Finds the files of exported mail that are not used: mailboxes of discarded mail, and the rest of a Google Takeout."""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Hashable, Sequence
from pathlib import Path

from atoll.protocol.base.errors import DataError

from .candidates import Candidate
from .conversion.mail_folders import is_discarded_folder
from .formats.streams import Source, head_of, stamp_of

DISCARDED = "named like spam, trash or drafts; rename it to use it"
NOT_MAIL = "in a Google Takeout, but not its mail; move it out to use it"
_MAIL_HEADERS = re.compile(rb"(?:From .*+\n|\d++ *+\n)?((?:[\w-]++:.*+\n(?:[ \t].*+\n)*+)++)")
"""Before them, a mailbox has its separator, and a message of Apple Mail has its length."""
_TAKEOUT_INDEX = "archive_browser.html"


def is_raw_mail(name: str, path: Path) -> bool:
    """Return whether a file begins with the headers of a mail, whatever its suffix."""
    names = _first_headers(name, path)
    return b"from" in names and bool(names & {b"message-id", b"received", b"mime-version"})


def _first_headers(name: str, path: Path) -> frozenset[bytes]:
    with contextlib.suppress(DataError, OSError):  # Reading the file reports the fault.
        return _header_names(name, path, stamp_of(path))
    return frozenset()


@functools.lru_cache(maxsize=1 << 14)
def _header_names(name: str, path: Path, stamp: Hashable) -> frozenset[bytes]:
    headers = _MAIL_HEADERS.match(head_of(Source(name, path)).removeprefix(b"\xef\xbb\xbf").lstrip())
    return frozenset(re.findall(rb"(?m)^[\w-]+", headers[1].lower()) if headers else ())


def unused_mail_files(files: Sequence[Candidate], mail: Sequence[Candidate]) -> dict[str, str]:
    """Return why files are left out, by their names. ``mail`` are those of ``files`` that are converted as mail."""
    mail_names = {file.name for file in mail}
    others = [file for file in files if file.name not in mail_names]
    reasons = dict.fromkeys(_rest_of_takeouts(others, mail), NOT_MAIL)
    for file in files:
        # The shell names Trash.mbox for mail/*, so naming a file does not show that it is wanted.
        place = Path(Path(file.root).name, file.within)
        if file.path is None or not is_discarded_folder(str(place.parent if place.suffix == ".eml" else place)):
            continue
        if file.name in mail_names or file.path.suffix == ".msf" or is_raw_mail(file.name, file.path):
            reasons[file.name] = DISCARDED
    return reasons


def _rest_of_takeouts(others: Sequence[Candidate], mail: Sequence[Candidate]) -> list[str]:
    """Return the settings beside a mailbox of Gmail, and all else in its Takeout, such as contacts and places."""
    mailboxes = [file.path for file in mail if file.path and file.path.suffix == ".mbox"]
    folders = {path.parent for path in mailboxes if _first_headers("", path) & {b"x-gm-thrid", b"x-gmail-labels"}}
    above = {folder.parent for folder in folders}
    takeouts = {top for top in above if top.name.lower().startswith("takeout") or (top / _TAKEOUT_INDEX).exists()}
    names = []
    for file in others if folders else ():
        path = Path(str(file.path))
        # The folder "User Settings" and its files are named in the account's language.
        is_setting = path.suffix == ".json" and path.parent.parent in folders and not file.is_named
        if takeouts.intersection(path.parents) or (is_setting and head_of(Source("", path)).lstrip().startswith(b"{")):
            names.append(file.name)
    return names
