"""Sets up a server's audits: what its observer can give to them, and what each start says."""

import contextlib
from dataclasses import dataclass, replace

from atoll.node.islands.device_survey import may_have_gpu, survey_devices
from atoll.organiser.planning.audits import NAME_A_NODE, UNAUDITED_STRANGERS, Observer, cannot_be_audited
from atoll.organiser.planning.gpus import GPUS, Gpu, find_gpu
from atoll.protocol.base.errors import ResourceError, UsageError
from atoll.protocol.base.host_limits import available_memory, cores
from atoll.protocol.rules.manifest import Manifest

from .options import ServerOptions

UNLISTED_GPU = "rtx3050"
"""A card that the planner does not know is taken to be as slow as this one."""


def observer_here(options: ServerOptions, observer_memory: int) -> Observer:
    """Return what this machine can give to audits, if the server with its observer takes so many bytes of RAM."""
    if options.observer is False:
        return Observer(obstacle="--no-observer was given")
    device = device_here(options.device or "auto")
    return Observer(device, available_memory() - observer_memory, threads=options.threads or 0, cores=cores())


def device_here(name: str) -> Gpu:
    """Return the device that a value of ``--device`` chooses. Looking at GPUs takes seconds."""
    cards = []
    if name != "cpu" and may_have_gpu():
        with contextlib.suppress(ResourceError):  # The observer reports a broken driver.
            cards = survey_devices().usable(name)
    if not cards:
        return GPUS["cpu"]
    known = GPUS[UNLISTED_GPU]
    with contextlib.suppress(UsageError):
        known = find_gpu(cards[0].name, "--device")
    return replace(known, gigabytes=cards[0].free / 2**30, is_all_free=True)


@dataclass(frozen=True)
class AuditStatus:
    """Who audits the run of a server that is starting.

    Args:
        manifest: The run's newest settings.
        observer: The peer id of this server's observer.
        no_observer: Why that does not run, or an empty string.
        planned: What the plan has said of the audits, if that still holds.
        was_trial: Whether the run began without audits because nobody else could join, which has changed.
    """

    manifest: Manifest
    observer: str
    no_observer: str
    planned: str = ""
    was_trial: bool = False

    @property
    def is_named_here(self) -> bool:
        return self.manifest.audit.auditor == self.observer

    def describe(self) -> str:
        """Return the text that follows the word "audits"."""
        manifest = self.manifest
        if self.is_named_here and self.no_observer:
            return f"none, because the auditor is this server's observer, which does not run; {NAME_A_NODE}"
        if self.planned:
            return self.planned
        if manifest.audit.auditor:
            return "by the server" if self.is_named_here else f"by {manifest.audit.auditor}"
        if manifest.audit_obstacle:
            return f"none, because {cannot_be_audited(manifest.audit_obstacle)}"
        return f"none; {NAME_A_NODE}"

    def blocks(self, address: str, key: str, *, is_brief: bool) -> list[list[str]]:
        """Return paragraphs for the terminal, each a sentence that commands may follow. ``key`` is quoted."""
        manifest = self.manifest
        is_unaudited = not manifest.audit.auditor or (self.is_named_here and self.no_observer)
        is_expected = bool(manifest.audit.auditor) or manifest.access.admits_strangers or self.was_trial
        if is_brief and not (is_unaudited and is_expected):
            return []
        blocks = [[f"Audits: {self.describe()}."]]
        if manifest.access.admit == "earned" and is_unaudited and UNAUDITED_STRANGERS not in self.describe():
            blocks.append([f"{UNAUDITED_STRANGERS}."])
        if is_brief and not self.was_trial:
            return blocks
        command = f"atoll run audit {address} --key {key}"
        if manifest.removes_failed and manifest.access.admit != "earned":
            blocks.append(["Nodes that keep failing are removed. To only flag them:", f"{command} --no-remove"])
        elif not (manifest.audit_obstacle or manifest.audit.auditor or self.no_observer):
            blocks.append(["To let this server audit:", f"{command} --auditor {self.observer}"])
        return blocks
