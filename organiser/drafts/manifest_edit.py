"""Writes signed values back into a manifest file, keeping its author's comments and order."""

import errno
import re
from pathlib import Path
from typing import Any

from atoll.node.models.config import descriptions, to_toml
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import ManifestError, ResourceError, StateError
from atoll.protocol.base.private_files import restrict
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_file import AUTO, automatic, replace_draft_heading

from .stored_drafts import DATA_PINS
from .tables import RETIRED_FIELDS


def filled_fields(raw: dict[str, Any], signed: Manifest) -> list[str]:
    """Return the fields that signing added or changed, except those that were "auto"."""
    found = []
    for key, value in signed.written().items():
        if isinstance(value, dict):
            had = raw.get(key, {})
            found += [f"{key}.{name}" for name in value if name not in had]
            # Signing replaces some given values, such as a rank of 0 or a count written as "1M".
            found += [
                f"{key}.{name} = {value[name]} (it was {had[name]})"
                for name in had
                if had[name] != AUTO and name in value and _listed(value[name]) != had[name]
            ]
        elif key not in raw and key not in ("owner", "signature"):
            found.append(key)
    return found


def with_values(text: str, manifest: Manifest) -> str:
    """Return the TOML ``text`` with the values of ``manifest``, keeping its comments and order."""
    import tomlkit
    from tomlkit.exceptions import TOMLKitError

    whole = to_toml(manifest)
    try:
        text = replace_draft_heading(text)
        document: Any = tomlkit.parse(re.sub(r" \(now [^()\n]*\)(?=\r?$)", "", text, flags=re.MULTILINE))
        for name, key in (*automatic(document), *RETIRED_FIELDS, *DATA_PINS):
            if key in document.get(name, ()) and key not in manifest.written()[name]:
                del document[name][key]  # The signed manifest omits this field.
        if _has_generated_layout(tomlkit.dumps(document), whole):
            return whole  # Only values were edited, so write the file afresh with aligned comments.
        for key, value in manifest.written().items():
            if not isinstance(value, dict):
                if document.get(key) != value:
                    document[key] = value
                continue
            if key not in document:
                document[key] = tomlkit.table()
            for name, item in value.items():
                item = _listed(item)
                if name not in document[key] or document[key][name] != item:
                    document[key][name] = item
        edited = tomlkit.dumps(document)
        if Manifest.from_toml(edited) == manifest:
            return edited
    except TOMLKitError, ManifestError:
        pass  # An unusual layout, such as dotted keys, cannot be edited in place, so it is replaced.
    return whole


def _listed(value: Any) -> Any:
    return [_listed(item) for item in value] if isinstance(value, tuple) else value


def _has_generated_layout(text: str, whole: str) -> bool:
    """Return whether ``text`` has the heading and key order of ``whole``, and only generated comments."""
    if text.partition("\n")[0] != whole.partition("\n")[0]:
        return False
    keys = r"^ *(?:\[\w+\]|\w+(?= *=))"
    order = iter(re.findall(keys, whole, re.MULTILINE))
    if not all(key in order for key in re.findall(keys, text, re.MULTILINE)):
        return False
    known = {f"# {text}" for table in descriptions().values() for text in table.values()}
    return known.union(re.findall("#.*", whole)).issuperset(re.findall("#.*", text))


def write_manifest(path: Path, text: str, manifest: Manifest) -> None:
    """Replace the file at ``path`` by the text of ``manifest``. Raises :class:`AtollError` if it cannot be written."""
    quotes_data = bool(manifest.data.get("system_prompt"))
    if quotes_data and path.is_file():
        restrict(path)
    try:
        replace_file(path, text.encode(), durable=True, is_private=quotes_data)
    except OSError as error:
        what = f"cannot write {path}: {error.strerror or error}"
        if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS):
            raise ResourceError(f"{what}; free some space or specify another file") from None
        raise StateError(f"{what}; specify a file in a folder that exists and is writable") from None
