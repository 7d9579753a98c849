"""The place in the cache for what only transformers can compute, so that later processes need not import it."""

import hashlib
import importlib.metadata
from functools import cache
from pathlib import Path

import atoll
from atoll.node.hub.access import cache_home


def derived_file(suffix: str, *inputs: object) -> Path:
    """Return the place in the cache for a result that depends on ``inputs`` and on the installed libraries."""
    return cache_home() / "derived" / (hashlib.sha256(repr((inputs, _versions())).encode()).hexdigest()[:32] + suffix)


@cache
def _versions() -> list[str]:
    return [atoll.__version__, *map(importlib.metadata.version, ("transformers", "peft"))]
