"""Compiles the kernels, and checks that this machine computes the same bits as other peers."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from atoll.protocol.base.errors import StateError
from atoll.protocol.base.state_folder import state_home

SMALL_MODEL = 300_000
"""Up to so many parameters, numpy codes a contribution within a tenth of a second, so numba is not worth its start."""


def has_to_compile(state: Path | None = None, parameters: int | None = None) -> bool:
    """Return whether :func:`prepare` must compile. That takes up to half a minute, once per machine."""
    if _is_small(parameters):
        return False
    cache = _cache(state)
    try:
        return cache is None or not cache.is_dir() or not any(cache.iterdir())
    except OSError:  # The home folder is another user's, as for a service that inherits root's HOME.
        return True


def prepare(state: Path | None = None, parameters: int | None = None) -> None:
    """Compile or load the kernels, run the self-test, and tune the memory allocator for chunk buffers.

    This takes seconds of CPU time when the cache is empty, so call it in a thread.

    Args:
        state: The state folder.
        parameters: The size of the run's state, if it is known. A small one needs only the numpy kernels.

    Raises:
        ResourceError: This machine's results differ from the reference.
    """
    from atoll.protocol.base.process_limits import keep_freed_memory
    from atoll.protocol.codecs import kernels
    from atoll.protocol.diloco.selftest import self_test

    keep_freed_memory()

    if not _is_small(parameters):
        kernels.configure(cache_dir=_cache(state))
        kernels.warm_up()
    self_test()


def _is_small(parameters: int | None) -> bool:
    return parameters is not None and parameters <= SMALL_MODEL


def _cache(state: Path | None = None) -> Path | None:
    """Return the kernel cache that all of the user's nodes share or, if that is not writable, one in ``state``."""
    from atoll.protocol.codecs import kernels

    homes = [] if state is None else [state]
    with contextlib.suppress(StateError):
        homes.insert(0, state_home())
    for home in homes:
        with contextlib.suppress(OSError):
            (cache := home / "kernels" / kernels.processor()).mkdir(parents=True, exist_ok=True)
            if os.access(cache, os.W_OK):
                return cache
    return None
