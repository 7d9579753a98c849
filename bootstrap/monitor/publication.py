"""What an observer with ``--publish`` leaves in its state folder, for the page and for its own next start."""

import contextlib
from pathlib import Path
from typing import Annotated, Any

import msgspec

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.state_folder import OBSERVER_FOLDER

FILE = "published.json"
MAX_BYTES = 1 << 16
EVERY_MINUTES = 360.0
"""The default time between two uploads."""


class Publication(msgspec.Struct, frozen=True):
    """The state of the uploads to one repository."""

    repository: str
    every: float
    """The seconds between two uploads."""
    due: float
    """The Unix time from which the next model is uploaded."""
    url: Annotated[str, msgspec.Meta(pattern="^https?://")] | None = None
    """None before the first upload."""
    outer_step: int = 0
    """That of the last upload."""
    rewind: int = 0
    """The number of the last phase that had rewound the run by then."""
    is_private: bool = False
    error: str = ""
    """Why the last attempt has failed, or empty."""


def write_publication(folder: Path, publication: Publication) -> None:
    """Store the state. A disk that fails only costs the link on the page, and one upload more after a restart."""
    with contextlib.suppress(OSError):
        replace_file(folder / FILE, msgspec.json.encode(publication))


def read_publication(folder: Path) -> Publication | None:
    """Return the state in an observer's folder, or in that of the server that runs the observer."""
    for path in (folder / FILE, folder / OBSERVER_FOLDER / FILE):
        with contextlib.suppress(OSError, ValueError, msgspec.DecodeError), path.open("rb") as file:
            return msgspec.json.decode(file.read(MAX_BYTES), type=Publication)
    return None


def shown_publication(publication: Publication | None) -> dict[str, Any] | None:
    """Return the field ``published`` of ``/api/run``."""
    if publication is None or publication.url is None:
        return None
    return {"url": publication.url, "outer_step": publication.outer_step, "private": publication.is_private}
