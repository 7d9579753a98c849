"""Builds a manifest directly, without a draft, a model or data."""

from collections.abc import Mapping
from typing import Any

from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.tables.defaults import SUGGESTED, suggested_chunk, with_version
from atoll.protocol.rules.tables.values import Scalar
from atoll.protocol.rules.versions import PROTOCOL


def _fill_in(raw: dict[str, Any], parameters: int, theta0: str) -> None:
    """Add the values that follow from the others to a new manifest's tables, which have not been validated yet."""
    raw.setdefault("protocol", PROTOCOL)
    raw["codec"] = with_version(raw["codec"])
    rules = raw["round"]
    if rules.get("robust"):
        rules.setdefault("allowance", 1)
    chunk = suggested_chunk(parameters, rules.get("fragments"))
    raw["state"] = {"parameters": parameters, "theta0": theta0, "chunk": chunk} | raw["state"]
    steps = rules["inner_steps"]
    if isinstance(steps, int):
        # These assume one sequence of 64 tokens per step: a first lease of two rounds, and a cap of eight.
        first_lease = rules.setdefault("first_lease", 2 * steps)
        if isinstance(first_lease, int):
            rules.setdefault("max_lease", 4 * first_lease)
        rules.setdefault("weight_cap", 8 * steps * 64)


def unsigned_manifest(
    name: str,
    *,
    parameters: int,
    theta0: str,
    model: Mapping[str, Scalar] | None = None,
    data: Mapping[str, Scalar] | None = None,
    inner: Mapping[str, Scalar] | None = None,
    **sections: Mapping[str, Any],
) -> Manifest:
    """Build an unsigned manifest, using :data:`SUGGESTED` for the values that are not given.

    Values that depend on the batch size assume one sequence of 64 tokens per step. To override them, pass
    ``weight_cap``, ``first_lease`` and ``max_lease`` in ``round``.

    Args:
        name: The run's name.
        parameters: Number of elements in the flattened model.
        theta0: Digest of the initial state, in hex.
        model: The ``[model]`` table.
        data: The ``[data]`` table.
        inner: The ``[inner]`` table.
        **sections: Values for the typed tables, such as ``round`` and ``outer``.
    """
    raw: dict[str, Any] = {"name": name, "model": model or {}, "data": data or {}, "inner": inner or {}}
    for section, values in SUGGESTED.items():
        raw[section] = {**values, **sections.pop(section, {})}
    raw |= sections
    _fill_in(raw, parameters, theta0)
    return Manifest.from_dict(raw)
