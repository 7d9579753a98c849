"""The runs through which a node with ``--follow`` has come at one page, and whether it may go on to another."""

from pathlib import Path
from typing import Annotated

import msgspec

from atoll.node.models import cached_weights
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import AddressError, StateError
from atoll.protocol.base.state_folder import folder_error
from atoll.protocol.wire.address import RunAddress

from .page import ShownRun

_MAX_BYTES = 1 << 20
_RunId = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class Lineage(msgspec.Struct, frozen=True):
    runs: Annotated[tuple[_RunId, ...], msgspec.Meta(min_length=1)]
    """The run that the volunteer has chosen, and then those to which the node has followed or was switched."""
    owner: str = ""
    """The owner of the run that the volunteer has chosen last. It is empty until the node has that run's manifest."""
    moving_to: str | None = None
    """The address of the last run, until the state folder has been cleared for it."""
    old_weights: tuple[Annotated[str, msgspec.Meta(pattern=cached_weights.NAME)], ...] = ()
    """The files that earlier runs have left in the cache. Each goes once no run on this machine needs it."""

    @property
    def has_moved(self) -> bool:
        return len(self.runs) > 1

    def switched_to(self, run: str) -> Lineage:
        """Return the lineage after the volunteer has chosen ``run`` by hand, which may have another owner.

        The first run stays first, because a service goes on naming the ``--data`` that was meant for it.
        """
        before = self.runs[: self.runs.index(run)] if run in self.runs else self.runs
        return Lineage((*before, run), old_weights=self.old_weights)

    def why_not_next(self, shown: ShownRun) -> str:
        """Return why the node must not go on to another run that its page shows, or an empty string."""
        run = shown.address.run_id
        succession = shown.succession
        if run.hex() in self.runs:
            return "which this node has left for a newer one"
        if succession is None or succession.run != run:
            return "which was not started as the next run; its organiser can mend that with `atoll host --after`"
        if not self.owner:
            return "and this node does not know the organiser of its own run yet"
        if not succession.is_signed_by(self.owner):
            return "which the organiser of this node's run has not signed"
        if bytes.fromhex(self.runs[-1]) not in succession.earlier:
            return "which does not come after this node's run"
        return ""


def read_lineage(file: Path) -> Lineage | None:
    """Return the stored lineage, if there is one. Raises :class:`StateError` if the file is unusable."""
    damaged = StateError(f"{file} is damaged; delete it to follow from the present run, which then gets any --data")
    try:
        with file.open("rb") as stream:
            lineage = msgspec.json.decode(stream.read(_MAX_BYTES), type=Lineage)
        moving_to = None if lineage.moving_to is None else RunAddress.parse(lineage.moving_to)
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise folder_error(file.parent, error) from None
    except msgspec.DecodeError, ValueError, RecursionError, AddressError:
        raise damaged from None
    if moving_to is not None and (not lineage.has_moved or moving_to.run_id.hex() != lineage.runs[-1]):
        raise damaged
    return lineage


def write_lineage(file: Path, lineage: Lineage) -> None:
    try:
        replace_file(file, msgspec.json.encode(lineage), durable=True)
    except OSError as error:
        raise folder_error(file.parent, error) from None
