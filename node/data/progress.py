"""Tells whoever waits how far the reading of a data set has come."""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar

from atoll.protocol.sync.file_list import OnProgress

_watcher: ContextVar[OnProgress] = ContextVar("watcher", default=lambda done, total: None)
_step: ContextVar[str] = ContextVar("step", default="reading the data")


@contextlib.contextmanager
def watching_progress(on_progress: OnProgress) -> Iterator[None]:
    """Within the block, report the bytes that have been read and their total to ``on_progress``."""
    with _watcher.set(on_progress):
        yield


def progress_watcher() -> OnProgress:
    """Return what the enclosing :func:`watching_progress` reports to."""
    return _watcher.get()


@contextlib.contextmanager
def named_step(name: str) -> Iterator[None]:
    """Within the block, progress is reported under this name."""
    with _step.set(name):
        yield


def half_of(on_progress: OnProgress, size: int, *, is_second: bool) -> OnProgress:
    """Return what reports one of two steps as its half of ``size`` bytes, so that they count up once together."""
    start = size // 2 if is_second else 0
    length = size - size // 2 if is_second else size // 2
    return lambda done, total: on_progress(start + length * done // max(total, 1), size)


def progress_step() -> str:
    """Return the name of the step whose progress is being reported."""
    return _step.get()
