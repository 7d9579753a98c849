"""What a run needs from its server and from its volunteers, calculated from the model's shape."""

from __future__ import annotations

import shutil
from pathlib import Path

from atoll.node.sizing import host
from atoll.node.sizing.device import Settings, device_memory
from atoll.node.sizing.shape import ModelShape
from atoll.protocol.archive.quota import wanted_budget
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.units import human_bytes
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.recruiting import describe_hardware

ARCHIVE_DISK = 48
"""Bytes per trained parameter that an archive always keeps: three checkpoints, their commits, the initial weights."""
ARCHIVE_MEMORY, OBSERVER_MEMORY = 16, 24
"""Bytes of RAM per trained parameter. The observer holds the state and the weights that wait for their evaluation."""
PROCESSES = 1_200_000_000
"""The bytes of RAM of all processes of a server with an observer, without their tensors."""
LOGS = 300_000_000
CPU_PARAMETERS = 20_000_000  # The largest model that is taken to be meant for CPUs, if no plan names the devices.


def observer_memory(shape: ModelShape) -> int:
    """Return about how many bytes of RAM a server needs to run an observer beside its archive."""
    logits = 3 * 4 * shape.context * shape.vocab
    return PROCESSES + (ARCHIVE_MEMORY + OBSERVER_MEMORY) * shape.trained + 4 * shape.total + logits


def spare_disk(shape: ModelShape, folder: Path, *, has_observer: bool, stages: int = 1) -> int:
    """Return the free bytes that a new server does not need. It is negative if the disk is too small."""
    stored = shape.total if has_observer or stages == 1 else shape.trained  # Stages fetch frozen layers themselves.
    needed = LOGS + ARCHIVE_DISK * shape.trained * (1 + has_observer) + 2 * stored
    return shutil.disk_usage(folder).free - needed


def disk_error(spare: int, folder: Path) -> ResourceError:
    """Return the error for a negative result of :func:`spare_disk`."""
    free = shutil.disk_usage(folder).free
    return ResourceError(
        f"this run needs {human_bytes(free - spare)} on the disk of {folder}, and {human_bytes(free)} are free; free "
        "some space, or choose another folder with --state"
    )


def archive_size(spare: int, parameters: int = 0) -> str:
    """Return the ``--archive-size`` for so many trained parameters that leaves half of the spare disk space free."""
    size = min(spare // 2, wanted_budget(parameters))
    return f"{max(size // 10**6, 1)}MB"


def node_hardware(manifest: Manifest, *, on_gpu: bool | None = None) -> str:
    """Describe the least that a node needs, for the web page. With stages, that is what the largest one needs."""
    chain = max(manifest.chains, key=lambda one: ModelShape.from_manifest(one).total)
    shape = ModelShape.from_manifest(chain)
    if on_gpu is None:
        on_gpu = shape.total > CPU_PARAMETERS
    settings = host.HostSettings.from_manifest(chain, on_gpu=on_gpu)
    is_pretrained = "weights_hash" in manifest.model or "layer_hashes" in manifest.model
    frugal = Settings(checkpointing=True, optimizer=str(manifest.inner.get("optimizer", "muon")))
    return describe_hardware(
        device_memory(shape, frugal).total if settings.on_gpu else 0,
        host.host_memory(shape, settings, is_pretrained=is_pretrained).total,
        host.disk_space(shape, settings, is_pretrained=is_pretrained).total,
    )
