"""Reading and writing manifest files and drafts as TOML.

The layout and the comments of a file are not consensus, because the run id covers only its values.
"""

import codecs
import os
import tomllib
import unicodedata
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from atoll.protocol.base.errors import ManifestError, why_unreadable
from atoll.protocol.base.toml_writer import toml_array, toml_value, wrapped_comment

MAX_MANIFEST = 256 * 1024
"""Maximum size of a manifest in bytes, both as TOML and in canonical form."""
HEADING = "# Manifest of an atoll run. Its hash is the run id, so changing any value creates a different run."
DRAFT_HEADING = """\
# Draft of an atoll run's manifest: edit it, then run `atoll manifest sign`. Signing computes the "auto" values;
# the comments show what they would be without edits. Replace an "auto" with a value to set it yourself."""
_V1_DRAFT_HEADING = """\
# Draft of an atoll run's manifest: edit it, then sign it (atoll manifest sign). What is "auto" follows from the rest,
# and signing puts it in (in brackets: what it is before you edit). Write a value to choose it yourself."""
"""The heading of drafts that the first release wrote."""
_MAX_FILE = 2 * MAX_MANIFEST + len(codecs.BOM_UTF16)
"""Size in bytes of the longest manifest when it is saved as UTF-16."""
BRIEF = 20
"""Maximum length of a computed value that a draft shows in a comment."""
AUTO = "auto"
"""The placeholder in a draft for a value that signing computes from the other fields."""


def automatic(raw: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the (table, key) pairs whose value is :data:`AUTO` in a draft."""
    pairs: list[tuple[str, str]] = []
    for name, table in raw.items():
        if isinstance(table, Mapping):
            pairs += [(name, key) for key, value in table.items() if value == AUTO and key != "path"]
    return pairs


def replace_draft_heading(text: str) -> str:
    """Replace a draft's heading, as any release wrote it, with the heading of a signed manifest."""
    for heading in (DRAFT_HEADING, _V1_DRAFT_HEADING):
        for end in ("\n", "\r\n"):
            text = text.replace(heading.replace("\n", end), HEADING, 1)
    return text


def read_manifest_file(path: str | os.PathLike[str]) -> bytes:
    """Read a manifest file, and return its text as UTF-8 without a byte-order mark.

    Raises:
        ManifestError: The file cannot be read, is too long, or is neither UTF-8 nor UTF-16 with a byte-order mark.
    """
    try:
        with Path(path).open("rb") as file:
            data = file.read(_MAX_FILE + 1)
    except FileNotFoundError:
        raise ManifestError(f"there is no manifest at {path}; write one with: atoll manifest new -o {path}") from None
    except OSError as error:
        raise ManifestError(f"{why_unreadable(path, error)}; expected a manifest, a TOML file") from None
    return _decode(data).encode()


def _decode(data: bytes) -> str:
    """Decode a manifest and drop its byte-order mark. Windows PowerShell redirects output as UTF-16 with one."""
    too_long = f"the manifest is too long: expected at most {MAX_MANIFEST} bytes"
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    if len(data) > (_MAX_FILE if is_utf16 else MAX_MANIFEST + len(codecs.BOM_UTF8)):
        raise ManifestError(too_long)
    try:
        text = data.decode("utf-16" if is_utf16 else "utf-8").lstrip("\ufeff")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ManifestError(f"the manifest is not UTF-8 text (at line {line}); save it as UTF-8") from None
    if "\0" in text:  # UTF-16 without a byte-order mark, UTF-32, or a binary file
        raise ManifestError("the manifest is not UTF-8 text (it contains NUL bytes); save it as UTF-8")
    if len(text.encode()) > MAX_MANIFEST:
        raise ManifestError(too_long)
    return text


def read_toml(text: str | bytes) -> dict[str, Any]:
    """Parse a manifest's TOML. Raises :class:`ManifestError` if it is malformed or too long."""
    try:
        source = _decode(text.encode() if isinstance(text, str) else text)
    except UnicodeEncodeError:
        raise ManifestError("the manifest is not a TOML file: it is not UTF-8 text") from None
    try:
        return tomllib.loads(source)
    except tomllib.TOMLDecodeError as error:
        raise ManifestError(f"the manifest is not a TOML file: {error}{_syntax_hint(error)}") from None
    except (RecursionError, ValueError) as error:
        raise ManifestError(f"the manifest is not a TOML file: {error}") from None


def _syntax_hint(error: tomllib.TOMLDecodeError) -> str:
    """Name the cause of a syntax error that pasting from a web page or chat leaves behind, or return ``""``."""
    rest = error.doc[error.pos :]
    if rest.startswith("```"):
        return "; remove the Markdown code fences"
    if not rest[:1].isascii():
        name = unicodedata.name(rest[0], "character").lower()
        return f"; found a {name} (U+{ord(rest[0]):04X}), so retype it with plain spaces, quotes and hyphens"
    return ""


def render_toml(
    manifest: BaseModel,
    values: dict[str, Any],
    comments: Mapping[str, Mapping[str, str]],
    auto: Collection[tuple[str, str]],
) -> str:
    """Format a manifest as TOML, with a comment on each field.

    Args:
        manifest: The manifest, whose field descriptions become the comments.
        values: The values to write. The entries named in ``auto`` are overwritten in place.
        comments: Comments for the opaque tables, by table and key.
        auto: The (table, key) pairs to write as :data:`AUTO`. If there are any, the result is a draft.
    """
    notes = _replace_with_auto(values, auto)
    lines = [DRAFT_HEADING if auto else HEADING, ""]
    table_lines: list[str] = []  # TOML needs the plain fields before the first table.
    for name, field in type(manifest).model_fields.items():
        if name not in values:
            continue
        if not isinstance(values[name], dict):
            lines.append(_line(name, values[name], field.description or ""))
            continue
        table_lines += ["", f"# {field.description}", f"[{name}]"]
        declared = getattr(type(getattr(manifest, name)), "model_fields", {})  # An opaque table declares nothing.
        for key, value in values[name].items():
            comment = declared[key].description if key in declared else comments.get(name, {}).get(key)
            table_lines.append(_line(key, value, (comment or "") + notes.get((name, key), "")))
    return "\n".join(lines + table_lines) + "\n"


def _replace_with_auto(values: dict[str, Any], auto: Collection[tuple[str, str]]) -> dict[tuple[str, str], str]:
    """Overwrite the entries named in ``auto``, and return for each a note that shows its value if that is short."""
    notes = {}
    for table, key in auto:
        if key in values.get(table, ()):
            value = values[table][key]
            values[table][key] = AUTO
            is_brief = not isinstance(value, tuple) and len(f"{value}") <= BRIEF
            fits_comment = is_brief and f"{value}".isprintable()  # A line break would end the comment.
            notes[table, key] = f" (now {value})" if fits_comment else ""
    return notes


def _line(key: str, value: Any, comment: str) -> str:
    text = toml_array(value) if isinstance(value, list | tuple) else toml_value(value)
    return wrapped_comment(f"{key} = {text}", comment)
