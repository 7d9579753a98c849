"""Before a process takes part: compile the kernels, and prove that this machine computes the bits of the run."""

from __future__ import annotations

from pathlib import Path

from atoll.protocol.base.errors import StateError
from atoll.protocol.base.state_folder import state_home


def has_to_compile() -> bool:
    """Whether :func:`prepare` will take its time, as it does once on a machine: up to half a minute."""
    cache = _cache()
    try:
        return cache is None or not cache.is_dir() or not any(cache.iterdir())
    except OSError:  # somebody else's home, as of a service that is started with root's
        return True


def prepare() -> None:
    """Compile the kernels, or load them from the cache, and check; set the process up for chunks.

    Takes seconds of CPU when the cache is cold; call it in a thread.

    Raises :class:`~atoll.protocol.base.errors.ResourceError` when this machine computes other bits.
    """
    from atoll.protocol.base.process_limits import keep_freed_memory
    from atoll.protocol.codecs import kernels
    from atoll.protocol.diloco.selftest import self_test

    keep_freed_memory()

    kernels.configure(cache_dir=_cache())
    kernels.warm_up()
    self_test()


def _cache() -> Path | None:
    """One for all runs and nodes of this user: what is compiled depends on the kind of machine only. None for a user
    without a home."""
    from atoll.protocol.codecs import kernels

    try:
        return state_home() / "kernels" / kernels.processor()
    except StateError:
        return None
