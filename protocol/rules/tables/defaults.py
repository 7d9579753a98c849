"""The values that a new manifest gets where its author gives none.

This is local policy, not consensus. A signed manifest spells out its values, so these never apply when one is read.
"""

from collections.abc import Mapping
from typing import Any

from atoll.protocol.codecs import CODECS

SUGGESTED: Mapping[str, Mapping[str, Any]] = {
    "round": {
        "inner_steps": 50,
        "fragments": 1,
        "packing": "balanced",
        "quorum": 2,
        "max_group": 16,
        "silence": 5.0,
        "grace": 0.25,
        "overlap": 0,
        "merge": "carry",
        "mix": 0.5,
    },
    "outer": {"optimizer": "nesterov", "lr": 0.7, "momentum": 0.6, "period": 1},
    "codec": {"name": "int8", "error_feedback": 1.0},
    "state": {"checkpoint_every": 10, "layers": ()},
    "budget": {"rounds": 60},
    "access": {"admit": "open", "peers": []},
}
_SMALLEST_CHUNK = 1 << 12
_LARGEST_CHUNK = 1 << 20
_CHEAP_CHUNK = 1 << 14
_FEWEST_CHEAP_CHUNKS = 32


def with_version(codec: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``[codec]`` table with this package's codec version filled in, unless it already has one."""
    name = codec.get("name")
    known = CODECS.get(name) if isinstance(name, str) else None
    return {"version": known.version, **codec} if known is not None else dict(codec)


def suggested_chunk(parameters: int, fragments: object = 1, largest: int = 0) -> int:
    """Suggest a chunk size in elements: a power of two near 1/128 of a fragment, between 2^12 and 2^20.

    A reducer can send its first average only after the first chunk has arrived, so large chunks leave the link idle.
    Each chunk also costs CPU time, which outweighs that in a small model. Its chunks grow to 2^14 while 32 remain, so
    529,000 parameters get 33 chunks instead of 130.

    Args:
        parameters: Number of elements in the model.
        fragments: Number of fragments. It may come from an unvalidated manifest, and an invalid value counts as 1.
        largest: With the low-rank codec, the number of elements in the largest matrix. The chunk is enlarged to hold
            that matrix, up to 2^20.
    """
    if largest:
        rounded_up = 1 << (largest - 1).bit_length()
        return max(min(rounded_up, _LARGEST_CHUNK), suggested_chunk(parameters, fragments))
    if isinstance(fragments, int) and fragments > 0:
        parameters //= fragments
    for_busy_links = parameters // 128
    for_little_cpu = min(parameters // _FEWEST_CHEAP_CHUNKS, _CHEAP_CHUNK)
    wanted = max(for_busy_links, for_little_cpu, 1)
    rounded_down = 1 << (wanted.bit_length() - 1)
    return min(max(rounded_down, _SMALLEST_CHUNK), _LARGEST_CHUNK)
