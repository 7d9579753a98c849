"""Keeps the organiser's paths out of what is signed.

Signing replaces ``/home/ana/notes`` by the *alias* ``<local-3f9a01c2b4d5>/data``, and records where that is in two
places that are never served: in the manifest's folder of pinned files, which may move to another user or into a
container, and in the state home, for commands that have only the run's address. :func:`located` reads both.

A run knows its sources by their paths, so the tag tells them apart. It comes from the owner's key, because a plain
hash would confirm a guess at the path. Only a model's alias keeps its name.
"""

import contextlib
import json
import os
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from blake3 import blake3

from atoll.protocol.base.errors import DataError, StateError
from atoll.protocol.base.private_files import make_private_folder, private_opener
from atoll.protocol.base.state_folder import state_home

if TYPE_CHECKING:  # `atoll --help` imports this module.
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.wire.identity import Signer

FILE = "locations.jsonl"
"""Has a line ``[alias, path]`` for each path. A later line replaces an earlier one."""
SEPARATOR = "|"
"""Separates several paths in one field of the ``[data]`` table."""
SCHEME = "hf://"
"""Begins a path on the Hugging Face Hub."""
DATA = "data"
"""Ends the alias of any data, because the shell makes a path of every file's name for ``notes/*``."""
_TAG = re.compile(r"<local-[0-9a-f]{12}>/")

Table = Mapping[str, Any]


def is_alias(name: str) -> bool:
    return _TAG.match(name) is not None


def without_tag(name: str) -> str:
    """Return the name of the file or folder for an alias, and anything else as it is."""
    return name.partition("/")[2] if is_alias(name) else name


def check_located(path: Path) -> None:
    """Raise :class:`DataError` if the path of some data is an alias that :func:`located` did not know."""
    if is_alias(f"{path.parent.name}/"):
        raise DataError(
            "a signed manifest holds no paths, and this machine has no record of where its data is; give the path "
            "of the data (--data), or before signing write it in [data]"
        )


def location_of(name: str, *folders: Path | None) -> str:
    """Return the path for an alias that ``folders`` or the state home have recorded, and anything else as it is."""
    if not is_alias(name):
        return name
    records = (_read(folder, name) for folder in (*folders, _home()) if folder is not None)
    return next((record[name] for record in records if name in record), name)


def located(table: Table, *folders: Path | None) -> dict[str, Any]:
    """Return a ``[data]`` or ``[model]`` table with :func:`location_of` applied to its paths."""
    return _renamed(table, lambda name: location_of(name, *folders))


def located_tables(raw: Table, *folders: Path | None) -> dict[str, Any]:
    """Like :func:`located`, for all tables of a draft. They need not be valid."""
    names = [name for name in ("data", "model") if isinstance(raw.get(name), Mapping)]
    return {**raw, **{name: located(raw[name], *folders) for name in names}}


def with_aliases(manifest: Manifest, owner: Signer, folder: Path | None = None) -> Manifest:
    """Return a new run's manifest without local paths, and :func:`record` them. ``folder`` holds its pinned files."""
    data = _replaced(manifest.data, record(paths_in(manifest.data), owner, folder, name=DATA))
    model = _replaced(manifest.model, record(paths_in(manifest.model), owner, folder))
    return manifest.replace(data=data, model=model)


def with_data_aliases(settings: Manifest, owner: Signer, earlier: Iterable[Manifest]) -> Manifest:
    """Return the settings of a run's next phase without new local paths, and :func:`record` them.

    A source of the ``earlier`` phases keeps what it was signed as, even a path, so that it continues where it was.
    """
    signed = {location_of(name): name for manifest in earlier for name in paths_in(manifest.data)}
    new = [path for path in paths_in(settings.data) if path not in signed]
    return settings.replace(data=_replaced(settings.data, signed | record(new, owner, name=DATA)))


def paths_in(table: Table) -> list[str]:
    """Return the local paths and the aliases in a ``[data]`` or ``[model]`` table."""
    return [name for names in _fields(table).values() for name in names if name and not name.startswith(SCHEME)]


def record(paths: Iterable[str], owner: Signer, folder: Path | None = None, *, name: str = "") -> dict[str, str]:
    """Return the alias of each path, and record it in ``folder`` and in the state home. Other names are skipped.

    The aliases end in ``name``, by default in that of their file or folder.

    Raises:
        StateError: ``folder`` cannot be written, or without one, the state home.
    """
    local = [path for path in paths if not is_alias(path) and not path.startswith(SCHEME)]
    absolute = {path: os.path.abspath(os.path.expanduser(path)) for path in local}
    aliases = {path: _alias_of(location, owner, name) for path, location in absolute.items()}
    locations = {alias: absolute[path] for path, alias in aliases.items()}
    if not locations:
        return {}
    _add(folder or state_home(), locations)
    if folder is not None:
        adopt(folder)
    return aliases


def adopt(folder: Path) -> None:
    """Copy the records of a folder of pinned files to the state home, if that can be written."""
    with contextlib.suppress(StateError):
        _add(state_home(), _read(folder))


def _alias_of(path: str, owner: Signer, name: str) -> str:
    # An Ed25519 signature is deterministic, so signing a manifest again gives the same run id.
    tag = blake3(owner.sign(b"atoll location 1\0" + os.fsencode(path))).hexdigest()[:12]
    return f"<local-{tag}>/{name or os.path.basename(path)}"


def _fields(table: Table) -> dict[str, list[str]]:
    """Return the entries of each field that may hold local paths. A model or tokenizer with a revision has none."""
    keys = ["init_from"]
    if table.get("source") == "hf" and "revision" not in table:
        keys.append("name")
    if "tokenizer_revision" not in table:
        keys.append("tokenizer")
    fields = {key: [table[key]] for key in keys if isinstance(table.get(key), str)}
    for key in ("path", "val_path"):
        if isinstance(text := table.get(key), str):
            is_single = table.get("source") == "text"
            fields[key] = [text] if is_single else [name.strip() for name in text.split(SEPARATOR)]
    return fields


def _renamed(table: Table, rename: Callable[[str], str]) -> dict[str, Any]:
    result = dict(table)
    for key, names in _fields(table).items():
        renamed = [rename(name) for name in names]
        if renamed != names:
            result[key] = SEPARATOR.join(renamed)
    return result


def _replaced(table: Table, names: Mapping[str, str]) -> dict[str, Any]:
    return _renamed(table, lambda name: names.get(name, name))


def _home() -> Path | None:
    try:
        return state_home()
    except StateError:
        return None


def _read(folder: Path, alias: str = "") -> dict[str, str]:
    """Return the path of each alias in a folder's record, or only of those with the tag of ``alias``."""
    tag = alias.partition("/")[0].encode()
    try:
        lines = (folder / FILE).read_bytes().splitlines()
    except OSError:
        return {}
    locations = {}
    for line in (line for line in lines if tag in line):
        with contextlib.suppress(ValueError, RecursionError, msgspec.ValidationError):
            # Unlike msgspec, json can hold a path that is not UTF-8.
            alias, path = msgspec.convert(json.loads(line), tuple[str, str])
            locations[alias] = path
    return locations


def _add(folder: Path, locations: Mapping[str, str]) -> None:
    """Append what is new, so that two commands at once lose nothing."""
    lines = [json.dumps([alias, path]) for alias, path in locations.items() if _read(folder, alias).get(alias) != path]
    if not lines:
        return
    try:
        make_private_folder(folder)
        with open(folder / FILE, "a", encoding="ascii", opener=private_opener) as file:
            file.write("".join(f"\n{line}" for line in lines))  # The line before may have been cut short.
    except OSError as error:
        raise StateError(
            f"cannot record the run's local paths in {folder / FILE}: {error.strerror or error}; make that folder "
            "writable"
        ) from None
