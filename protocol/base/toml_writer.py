"""Formats values and comments for TOML files, using tomlkit."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tomlkit.items import Array, Item


def toml_value(value: Any) -> str:
    """Format a scalar or an array as one line of TOML that parses back to the same value."""
    return _item(value).as_string()


def toml_array(values: Sequence[Any]) -> str:
    """Format an array as TOML, with one item per line if it has more than one."""
    return _array(values).multiline(len(values) > 1).as_string()


def _item(value: Any) -> Item:
    import tomlkit  # Imported here to keep `atoll --help` fast.

    if isinstance(value, list | tuple):
        return _array(value)
    if not isinstance(value, str | int | float):
        raise TypeError(f"cannot write {type(value).__name__} as TOML")
    return tomlkit.item(value)


def _array(values: Sequence[Any]) -> Array:
    import tomlkit

    array = tomlkit.array()
    array.extend(map(_item, values))
    return array


def wrapped_comment(line: str, comment: str, column: int = 28, width: int = 120) -> str:
    """Append ``comment`` to ``line``, or put it on the line above if it does not fit."""
    if not comment:
        return line
    behind = f"{line:<{column}}  # {comment}"
    return behind if "\n" not in line and len(behind) <= width else f"# {comment}\n{line}"
