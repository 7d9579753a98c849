"""Predicts the disk space of a planned run's server."""

from dataclasses import asdict, dataclass
from typing import Any

from atoll.node.sizing.shape import ModelShape
from atoll.organiser.drafts.draft import Draft
from atoll.protocol.archive.disk_needs import RunSize, ServerDisk, server_disk
from atoll.protocol.base.units import human_bytes
from atoll.protocol.rules.tables.defaults import suggested_chunk

from .prediction import Prediction


@dataclass(frozen=True)
class ServerPlan:
    """A run and the settings of its server."""

    run: RunSize
    archive_size: int
    model_files: int = 0
    """The bytes of a pretrained model's download."""
    observer_files: int = 0
    """The further bytes of the model that only an observer downloads or exports."""
    data_files: int = 0
    """The bytes of the data that was copied to the server."""

    def disk(self, *, has_observer: bool) -> ServerDisk:
        files = self.model_files + self.data_files
        if has_observer:
            files += self.observer_files
        return server_disk(self.run, self.archive_size, has_observer=has_observer, files=files)

    def describe(self) -> str:
        observed = human_bytes(self.disk(has_observer=True).total)
        alone = human_bytes(self.disk(has_observer=False).total)
        return (
            f"{observed}, or {alone} without a validation loss, with {human_bytes(self.archive_size)} for the run's "
            "history"
        )

    def to_json(self) -> dict[str, Any]:
        observed = self.disk(has_observer=True)
        return {
            "with_observer": observed.total,
            "without_observer": self.disk(has_observer=False).total,
            "archive_size": self.archive_size,
            "parts": asdict(observed),
        }


def model_files(shape: ModelShape, stages: int, *, is_pretrained: bool) -> tuple[int, int]:
    """Return :attr:`ServerPlan.model_files` and :attr:`ServerPlan.observer_files`, for weights of 16 bits."""
    if not is_pretrained:
        return 0, 0
    if stages > 1:  # Stages fetch frozen layers themselves.
        return 2 * shape.trained, 2 * shape.frozen
    return 2 * shape.total, 0


def planned_size(found: Prediction, draft: Draft) -> RunSize:
    """Return the size of the run that a prediction and the user's settings describe."""
    settings, values = found.settings, draft.values
    parameters = found.job.shape.trained
    return RunSize(
        parameters=parameters,
        outer_steps=found.rounds * found.groups * settings.fragments,
        members=settings.max_group,
        codec=settings.format,
        chunk=values.get("state.chunk", suggested_chunk(parameters, settings.fragments)),
        checkpoint_every=found.job.checkpoint_every,
        fragments=settings.fragments,
        stages=settings.stages,
        has_tickets=values.get("access.admit") in ("ticket", "earned"),
        is_audited=found.job.is_audited,
    )
