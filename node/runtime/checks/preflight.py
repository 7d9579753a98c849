"""Compiles the kernels, and checks that this machine computes the same bits as other peers."""

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.protocol.base.errors import StateError
from atoll.protocol.base.file_lock import LockHeld, take_lock
from atoll.protocol.base.state_folder import state_home

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest

SMALL_MODEL = 300_000
"""Up to so many parameters, numpy codes a contribution within a tenth of a second, so numba is not worth its start."""
LONGEST_WAIT = 60.0
"""The seconds for which a process waits for another that is compiling. That one may have been suspended."""


def has_to_compile(state: Path | None = None, *, manifest: Manifest | None = None) -> bool:
    """Return whether :func:`prepare_kernels` must compile, which takes up to 30 s, once per machine and codec."""
    from atoll.protocol.codecs import kernels

    names = _kernels_of(manifest)
    if not names:
        return False
    cache = _cache(state)
    try:
        return cache is None or not kernels.is_cached(names, cache)
    except OSError:  # The home folder is another user's, as for a service that inherits root's HOME.
        return True


def prepare_kernels(state: Path | None = None, *, manifest: Manifest | None = None) -> None:
    """Compile or load the kernels, run the self-test, and tune the memory allocator for chunk buffers.

    This takes seconds of CPU time when the cache is empty, so call it in a thread. Call it again for each phase of a
    run, whose codec may change.

    Args:
        state: The state folder.
        manifest: The run. Only the kernels that it uses are compiled, and without it all are.

    Raises:
        ResourceError: This machine's results differ from the reference.
    """
    from atoll.protocol.base.process_limits import keep_freed_memory
    from atoll.protocol.codecs import kernels
    from atoll.protocol.diloco.selftest import self_test

    keep_freed_memory()

    names = _kernels_of(manifest)
    if names:
        cache = _cache(state)
        if cache != kernels.cache_folder():
            kernels.configure(cache_dir=cache)
        with _only_compiler(cache) if has_to_compile(state, manifest=manifest) else contextlib.nullcontext():
            kernels.warm_up(names)
    self_test()


def _kernels_of(manifest: Manifest | None) -> frozenset[str]:
    from atoll.protocol.codecs import CODECS, kernels, kernels_of

    if manifest is None:
        return kernels.ALL
    if manifest.state.parameters <= SMALL_MODEL:  # It needs only the numpy kernels.
        return frozenset()
    names = kernels_of(manifest.codec.name)
    if manifest.stages.count > 1 and manifest.stages.activations in CODECS:
        names |= kernels_of(manifest.stages.activations)
    return names


@contextlib.contextmanager
def _only_compiler(cache: Path | None) -> Iterator[None]:
    """Wait while another process fills the cache, so that nodes that start together compile only once."""
    deadline = time.monotonic() + LONGEST_WAIT
    with contextlib.ExitStack() as stack:
        while cache is not None and time.monotonic() < deadline:
            try:
                stack.callback(take_lock(cache / "lock").release)
                break
            except LockHeld:
                time.sleep(0.2)
            except OSError:  # The lock only saves time.
                break
        yield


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
