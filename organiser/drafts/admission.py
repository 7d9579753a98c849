"""Who may join a new run. Unless its organiser chooses otherwise, those who have its private link.

To a signed manifest, a link is one ticket among others. Only a command line and a draft say ``link``.
"""

import re
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from atoll.protocol.base.errors import StateError, UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_file import AUTO
from atoll.protocol.sync.files import files_beside
from atoll.protocol.watch.link_files import PreparedLink
from atoll.protocol.wire.identity import load_identity

KEY = "access.admit"
LINK = "link"
_OPEN_BY_DEFAULT = re.compile(rb'^admit *= *"open" *# "open"(?!.*in a draft)', re.MULTILINE)
"""The line that drafts got up to 0.11.0, whose comment did not mention a link."""


def asks_for_link(raw: Mapping[str, Any]) -> bool:
    """Return whether the tables of a draft, which have not been validated, describe a run by link."""
    access = raw.get("access", {})
    return isinstance(access, Mapping) and access.get("admit", LINK) in (LINK, AUTO)


def with_tickets(raw: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables of a draft as a manifest spells them."""
    if not asks_for_link(raw):
        return dict(raw)
    return {**raw, "access": {**raw.get("access", {}), "admit": "ticket"}}


def check_chosen(file: Path, draft: bytes) -> None:
    """Raise :class:`UsageError` if an unsigned draft may be open only because that was the default."""
    if _OPEN_BY_DEFAULT.search(draft):
        raise UsageError(
            f'{file} says admit = "open", which was the default when it was written; change that to "link" for a '
            "private run, or delete the comment on that line to let anybody join"
        )


def prepare_link(file: Path, manifest: Manifest, key: Path, *, has_link: bool) -> None:
    """Leave the link beside a manifest that has just been signed, or remove that of the file's earlier run."""
    prepared = PreparedLink(files_beside(file))
    try:
        if has_link:
            prepared.sign(manifest, load_identity(key), int(time.time()))
        else:
            prepared.remove()
    except OSError as error:
        raise StateError(f"cannot write {prepared.folder}: {error.strerror or error}; choose another path") from None
