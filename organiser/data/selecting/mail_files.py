"""Finds the unused files of stored mail: discarded mail, a program's own files, and the rest of a Takeout."""

import re
from collections.abc import Sequence
from pathlib import Path

from atoll.node.data.formats.streams import peek

from ..conversion.mail import is_discarded_mail
from ..conversion.mail_folders import is_discarded_folder
from ..conversion.store import MAIL, kind_of
from .candidates import Candidate

DISCARDED = "named like spam, trash or drafts; rename it to use it"
FLAGGED = "marked as spam, deleted or a draft"
OF_THE_PROGRAM = "an index, a log or a setting of a mail program"
NOT_MAIL = "in a Google Takeout, but not its mail; move it out to use it"
REASONS = frozenset({DISCARDED, FLAGGED, OF_THE_PROGRAM, NOT_MAIL})
_PROGRAM_FILE = re.compile(
    r".*\.(msf|wdseml|mozeml|emlxpart|cmeta|ibex\.index(\.data)?|ev-summary(-meta)?)|(filter|junk)log\.html"
    r"|(msgFilterRules|popstate)\.dat|dovecot[.-](index|uid|key|list|mailbox|acl).*|courier(imap|pop3).*"
)
"""The files of Thunderbird, Apple Mail, Evolution and mail servers. An index has the subjects of deleted mail too."""
_BESIDE_MAIL = re.compile(
    r"subscriptions|rules\.dat|maildir(folder|size)|table_of_contents|Info\.plist|feed(s|items)\.(json|rdf)"
)
_MAILBOX_FOLDERS = (".sbd", ".mbox")
_TAKEOUT = re.compile(r"(?i)takeout( ?\(?\d+\)?)?")
"""Each archive of a large Takeout is unpacked into its own folder."""
_MAILDIR_PARTS = ("cur", "new", "tmp")
_MAILDIR_FLAGS = re.compile(r".*[:;!\uf022]2,[A-Z]*[DT][A-Za-z]*")
"""A draft or a trashed message. Other signs replace the colon on Windows."""


def unused_mail_files(files: Sequence[Candidate], mail: Sequence[Candidate]) -> dict[str, str]:
    """Return why files are left out, by their names. ``mail`` are those of ``files`` that are converted as mail.

    The shell names Trash and Inbox.msf for mail/*, so naming a file does not show that it is wanted.
    """
    mail_names = {file.name for file in mail}
    others = [file for file in files if file.path and file.name not in mail_names]
    paths = [Path(str(file.path)) for file in mail]
    above_mail = {folder for parent in {path.parent for path in paths} for folder in (parent, *parent.parents)}
    profiles = {folder.parent for folder in above_mail if folder.name in ("Mail", "ImapMail")}
    profiles = {folder for folder in profiles if (folder / "prefs.js").exists()}
    reasons = dict.fromkeys(_rest_of_takeouts(others, paths), NOT_MAIL)
    for file in files:
        path = Path(str(file.path))
        if _PROGRAM_FILE.fullmatch(path.name):
            reasons[file.name] = OF_THE_PROGRAM
        elif file.name in mail_names or _is_in_mailbox(path):
            reasons |= {file.name: why} if (why := _why_discarded(file, path, file.name in mail_names)) else {}
        elif profiles.intersection(path.parents) or (path.parent in above_mail and _BESIDE_MAIL.fullmatch(path.name)):
            reasons[file.name] = OF_THE_PROGRAM
    return reasons


def _is_in_mailbox(path: Path) -> bool:
    return _is_maildir_part(path.parent) or any(folder.suffix in _MAILBOX_FOLDERS for folder in path.parents)


def _is_maildir_part(folder: Path) -> bool:
    return folder.name in _MAILDIR_PARTS and all((folder.parent / name).is_dir() for name in ("cur", "tmp"))


def _why_discarded(file: Candidate, path: Path, is_converted: bool) -> str | None:
    is_one_message = kind_of(path) is MAIL or _is_maildir_part(path.parent)
    # The name of a message says nothing. The name of its mailbox may be above the folder that the user has named.
    mailbox = path.parent if is_one_message else path
    if is_one_message and mailbox.name in _MAILDIR_PARTS:
        mailbox = mailbox.parent
    outer = [folder for folder in path.parents if folder.suffix in _MAILBOX_FOLDERS]
    top = min(mailbox, Path(file.root), *outer, key=lambda folder: len(folder.parts))
    if is_discarded_folder(str(mailbox.relative_to(top.parent))):
        return DISCARDED
    is_unfinished = path.parent.name == "tmp" and _is_maildir_part(path.parent)
    if is_one_message and (is_unfinished or _MAILDIR_FLAGS.fullmatch(path.name) or is_discarded_mail(path)):
        return FLAGGED
    return None if is_converted else OF_THE_PROGRAM


def _rest_of_takeouts(others: Sequence[Candidate], mail: Sequence[Path]) -> list[str]:
    """Return the settings beside a mailbox of Gmail, and all else in its Takeout, such as contacts and places."""
    mailboxes = [path for path in mail if path.suffix == ".mbox"]
    above = {path.parent.parent for path in mailboxes}
    takeouts = {top for top in above if _TAKEOUT.fullmatch(top.name) or (top / "archive_browser.html").exists()}
    folders = {path.parent for path in mailboxes if path.parent.parent in takeouts or _is_of_gmail(path)}
    names = []
    for file in others if folders else ():
        path = Path(str(file.path))
        # The folder "User Settings" and its files are named in the account's language. A table is a list of objects.
        is_setting = path.suffix == ".json" and path.parent.parent in folders and not file.is_named
        is_within = any(top in takeouts or (takeouts and _TAKEOUT.fullmatch(top.name)) for top in path.parents)
        if is_within or (is_setting and not re.match(rb"\W*\[\s*\{", peek(path))):
            names.append(file.name)
    return names


def _is_of_gmail(mailbox: Path) -> bool:
    return re.search(rb"(?im)^x-(gm-thrid|gmail-labels):", peek(mailbox)) is not None
