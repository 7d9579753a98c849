"""Compiles the kernels, and checks that this machine computes the same bits as other peers."""

from __future__ import annotations

from pathlib import Path

from atoll.protocol.base.errors import StateError
from atoll.protocol.base.state_folder import state_home


def has_to_compile() -> bool:
    """Return whether :func:`prepare` must compile. That takes up to half a minute, once per machine."""
    cache = _cache()
    try:
        return cache is None or not cache.is_dir() or not any(cache.iterdir())
    except OSError:  # The home folder is another user's, as for a service that inherits root's HOME.
        return True


def prepare() -> None:
    """Compile or load the kernels, run the self-test, and tune the memory allocator for chunk buffers.

    This takes seconds of CPU time when the cache is empty, so call it in a thread.

    Raises:
        ResourceError: This machine's results differ from the reference.
    """
    from atoll.protocol.base.process_limits import keep_freed_memory
    from atoll.protocol.codecs import kernels
    from atoll.protocol.diloco.selftest import self_test

    keep_freed_memory()

    kernels.configure(cache_dir=_cache())
    kernels.warm_up()
    self_test()


def _cache() -> Path | None:
    """Return the kernel cache, which all of the user's nodes share, or None if the user has no home folder."""
    from atoll.protocol.codecs import kernels

    try:
        return state_home() / "kernels" / kernels.processor()
    except StateError:
        return None
