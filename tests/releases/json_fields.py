"""Describes JSON values by their fields, and finds the fields that later values have lost."""

import re

KINDS = {str: "string", int: "number", float: "number", bool: "boolean", dict: "object", list: "array"}
FIELD = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,39}")
NAMES = ("first", "second", "third", "bootstrap", "observer")
"""Keys that are data although they look like fields: the names of the processes in tests/releases/runs.py."""


def members(values):
    """Return the values of several objects by field. Keys that are data, such as peer ids, all count as ``*``."""
    found = {}
    for value in values:
        is_map = any(not FIELD.fullmatch(key) for key in value) or (value and set(value) <= set(NAMES))
        for key, item in value.items():
            found.setdefault("*" if is_map else key, []).append(item)
    return found


def fields(values):
    """Return what several values have in common: a type's name, None if it is unknown, or the fields of a container."""
    values = [value for value in values if value is not None]
    kinds = {KINDS[type(value)] for value in values}
    if kinds == {"object"}:
        common = {key: items for key, items in members(values).items() if key == "*" or len(items) == len(values)}
        return {key: fields(items) for key, items in common.items()}
    if kinds == {"array"}:
        return [fields([item for value in values for item in value])]
    return kinds.pop() if len(kinds) == 1 else None


def lost(released, values, path=""):
    """Yield the paths of released fields that none of the values has, or that have another type now.

    A null and an empty container match anything, because they depend on what happened in a run.
    """
    values = [value for value in values if value is not None]
    if released is None or not values:
        return
    kind = released if isinstance(released, str) else KINDS[type(released)]
    values = [value for value in values if KINDS[type(value)] == kind]
    if not values:
        yield f"{path} is no longer of type {kind}"
    elif kind == "array":
        yield from lost(released[0], [item for value in values for item in value], f"{path}[]")
    elif kind == "object":
        found = members(values)
        for key, inner in released.items():
            if key in found:
                yield from lost(inner, found[key], f"{path}.{key}")
            elif key != "*" or found:
                yield f"{path}.{key} is gone"


def is_part(released, now):
    """Return whether ``now`` has every value of ``released``. It may have further fields, and reword a finding."""
    if isinstance(released, dict):
        return all(key in now and (key == "finding" or is_part(released[key], now[key])) for key in released)
    if isinstance(released, list):
        return len(released) == len(now) and all(map(is_part, released, now, strict=False))
    return released == now
