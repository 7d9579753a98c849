"""Checks that a server's machine has room for its run, and chooses the settings that depend on that."""

import dataclasses

from atoll.node.reporting.command_warnings import print_warning
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.planning.server import ServerPlan, model_files
from atoll.protocol.archive.disk_needs import RunSize, bytes_in
from atoll.protocol.archive.history import BUDGET
from atoll.protocol.archive.quota import SERIES, checkpoints_within
from atoll.protocol.base import units
from atoll.protocol.base.host_limits import available_memory
from atoll.protocol.rules.manifest import Manifest

from . import needs
from .folder import HostFolder, Settings
from .options import ServerOptions


class Room:
    """The disk and the RAM of one server.

    Args:
        folder: Its state folder.
        settings: Its settings, which receive the sizes and the chosen options.
        options: Its options, including the remembered ones.
    """

    def __init__(self, folder: HostFolder, settings: Settings, options: ServerOptions) -> None:
        self._folder = folder
        self._settings = settings
        self._options = options

    def check(self, manifest: Manifest) -> None:
        """Check the disk for a signed run, and choose the settings that depend on its size."""
        self.note_model(ModelShape.from_manifest(manifest), manifest.stages.count, needs.has_pretrained_model(manifest))
        self.fit_archive(RunSize.from_manifest(manifest))

    def note_model(self, shape: ModelShape, stages: int, is_pretrained: bool) -> None:
        settings = self._settings
        settings.observer_memory = needs.observer_memory(shape)
        settings.model_files, settings.observer_files = model_files(shape, stages, is_pretrained=is_pretrained)

    def server_plan(self, run: RunSize) -> ServerPlan:
        settings = self._settings
        options = self._options.over(settings.options)
        # An export is made from a copy of the weights, both in float32.
        exports = 8 * run.parameters * options.export_count
        return ServerPlan(
            run,
            units.parse_size(options.archive_size, "--archive-size") if options.archive_size is not None else BUDGET,
            model_files=max(settings.model_files, bytes_in([self._folder.files])),
            observer_files=settings.observer_files + exports,
            data_files=bytes_in([self._folder.uploads]),
        )

    def spare_disk(self, run: RunSize) -> int:
        """Return the bytes that the archive can have. Raises :class:`ResourceError` if the disk is too small.

        A disk that holds the run, but not the stores that its changes leave, gets a warning. The archive then gives up
        old states when a change needs the room.
        """
        folder = self._folder.path
        has_observer = self._options.observer
        if has_observer is None:
            has_observer = self._settings.observer_memory <= available_memory()
        unchanged = self.server_plan(dataclasses.replace(run, may_change=False))
        spare_without_changes = needs.spare_disk(unchanged, folder, has_observer=has_observer)
        if spare_without_changes < 0 and not self._options.skip_check:
            raise needs.disk_error(unchanged, folder, has_observer=has_observer)
        spare = needs.spare_disk(self.server_plan(run), folder, has_observer=has_observer)
        if spare < 0 <= spare_without_changes:
            print_warning(
                f"changes with `atoll run` can need {units.human_bytes(-spare)} more than the disk of {folder} has; "
                "free some space before you change the run"
            )
        return max(spare, spare_without_changes // 2)

    def fit_archive(self, run: RunSize) -> None:
        """Check the disk, and choose the default of ``--archive-size``."""
        spare = self.spare_disk(run)
        chosen = needs.archive_size(spare, run.parameters)
        self._settings.options = dataclasses.replace(self._settings.options, archive_size=chosen)
        size = self.server_plan(run).archive_size
        count = checkpoints_within(size, run.checkpoint_bytes)
        if self._options.archive_size is None:
            if count < SERIES:
                print_warning(
                    f"this disk has room for only {count} of the {SERIES} old states that a rewind should have"
                )
        elif size > spare:
            room = units.human_bytes(max(spare, 0))
            print_warning(f"this disk has room for an --archive-size of only {room}; lower it, or free some space")
