"""Makes the settings with which a run of an earlier protocol continues under today's rules."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from atoll.protocol.base.errors import VersionError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase

OLD_NODES_WARNING = (
    "nodes of earlier releases exit with code 8 until their volunteers update atoll, and such servers stop archiving"
)


@dataclass(frozen=True)
class Upgrade:
    """An outdated phase under today's rules.

    Args:
        settings: Its settings. They are unsigned, but name the owner.
        has_same_samples: Whether its data gives the samples that it gave before, so that the cursor goes on.
    """

    settings: Manifest
    has_same_samples: bool

    def describe(self) -> str:
        """Return the line of the preview that says what becomes of the samples."""
        if self.has_same_samples:
            return "the samples go on where they were, so none repeats"
        return "the data is read differently now, so the samples begin again, and validation losses do not compare"


def upgrade_of(outdated: Manifest, copy: Sequence[Path] = (), folders: Sequence[Path] = ()) -> Upgrade:
    """Return the upgrade of outdated settings. It may read all their data, and then has this machine's paths.

    Args:
        outdated: The settings of the newest phase.
        copy: Where the data is, if not where it was signed.
        folders: Folders of pinned files.

    Raises:
        DataError: The data has to be pinned again, and a file is missing.
    """
    from atoll.node.data.upgrade import upgraded_data
    from atoll.protocol.rules import history

    data = upgraded_data(outdated, copy=copy, folders=folders)
    table = dict(data.table)
    if not data.has_same_samples:
        table.pop("positions", None)  # They count the earlier samples.
    tables = history.upgraded(outdated.model_dump()) | {"data": table, "signature": ""}
    return Upgrade(Manifest.from_dict(tables), data.has_same_samples)


def upgrade_for_new_data(outdated: Manifest) -> Upgrade:
    """Return the upgrade of settings whose data is about to be replaced. It needs none of the earlier files."""
    from atoll.protocol.rules import history

    tables = history.upgraded(outdated.model_dump()) | {"signature": ""}
    has_same_samples = history.has_todays_samples(outdated)
    if not has_same_samples:
        tables["data"].pop("positions", None)
    return Upgrade(Manifest.from_dict(tables), has_same_samples)


def has_todays_samples(manifest: Manifest) -> bool:
    """Return whether a position in the data of an earlier phase is certain to name the same sample today."""
    if not manifest.is_outdated:
        return True
    from atoll.protocol.rules import history

    return history.has_todays_samples(manifest)


def has_same_index(outdated: Manifest, settings: Manifest) -> bool:
    """Return whether data that was pinned today gives the samples that an outdated phase has trained on."""
    from atoll.protocol.rules import history

    is_same_index = settings.data.get("files") == outdated.data.get("files")
    return is_same_index and history.has_todays_order(outdated.data, outdated.model)


def check_upgraded(phase: Phase, options: str = "") -> None:
    """Raise :class:`VersionError` if a phase is outdated. ``options`` are added to the command that it names."""
    if phase.needs_upgrade:
        command = f"atoll run upgrade ADDRESS --key owner.key {options}".strip()
        raise VersionError(
            f"the run {phase.first.name} has the rules of an earlier atoll, which can only be upgraded; run "
            f"`{command}`, or `atoll run extend` if it has finished"
        )
