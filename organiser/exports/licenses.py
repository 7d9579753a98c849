"""The licences and notices of what an export contains: the weights of its base, and a borrowed tokenizer.

Those of a Hub model are read from the Hub at the pinned commit. Those of a folder are pinned when the run is made,
because an export reads no path that a manifest names.
"""

import contextlib
import hashlib
import os
import re
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from atoll.node.hub.access import REPOSITORY, cache_home, download_files, list_files
from atoll.node.models import files
from atoll.node.models.config import AnyModelConfig
from atoll.node.models.presets import LICENCE, TOKENIZER
from atoll.organiser.data.selecting.card import read_card
from atoll.organiser.drafts.unused_settings import warn
from atoll.protocol.archive.stated_license import MAX_TEXT, NAME, StatedLicense
from atoll.protocol.base.errors import AtollError, ConfigError, DataError, UsageError
from atoll.protocol.base.printable import printable

MAX_FILES = 16
HUB_NAMES = frozenset((
    "afl-3.0", "agpl-3.0", "apache-2.0", "artistic-2.0", "bigcode-openrail-m", "bigscience-bloom-rail-1.0",
    "bigscience-openrail-m", "bsd", "bsd-2-clause", "bsd-3-clause", "bsd-3-clause-clear", "bsl-1.0", "c-uda", "cc",
    "cc-by-2.0", "cc-by-2.5", "cc-by-3.0", "cc-by-4.0", "cc-by-nc-2.0", "cc-by-nc-3.0", "cc-by-nc-4.0",
    "cc-by-nc-nd-3.0", "cc-by-nc-nd-4.0", "cc-by-nc-sa-2.0", "cc-by-nc-sa-3.0", "cc-by-nc-sa-4.0", "cc-by-nd-4.0",
    "cc-by-sa-3.0", "cc-by-sa-4.0", "cc0-1.0", "cdla-permissive-1.0", "cdla-permissive-2.0", "cdla-sharing-1.0",
    "creativeml-openrail-m", "deepfloyd-if-license", "ecl-2.0", "epl-1.0", "epl-2.0", "etalab-2.0", "eupl-1.1",
    "eupl-1.2", "gemma", "gfdl", "gpl", "gpl-2.0", "gpl-3.0", "isc", "lgpl", "lgpl-2.1", "lgpl-3.0", "lgpl-lr",
    "llama2", "llama3", "llama3.1", "llama3.2", "llama3.3", "lppl-1.3c", "mit", "mpl-2.0", "ms-pl", "ncsa", "odbl",
    "odc-by", "ofl-1.1", "openrail", "openrail++", "osl-3.0", "other", "pddl", "postgresql", "unknown", "unlicense",
    "wtfpl", "zlib",
))  # fmt: skip
"""Common values of ``license`` in a model card. The Hub refuses unknown ones, so others become a ``license_name``."""
_FILE = r"(?i)^(licen[cs]e|notice|copying|use_policy)([-_][A-Za-z0-9_-]{1,60})?(\.(md|txt))?\Z"
_LINK = r"^https://[A-Za-z0-9._~/%#?=&+-]{1,300}\Z"
_APACHE = Path(__file__).with_name("apache-2.0.txt")
"""That licence must accompany every copy, but many repositories only name it."""

Role = Literal["base", "tokenizer", "own"]


class Terms(msgspec.Struct, frozen=True, omit_defaults=True):
    """The terms of one part of an export."""

    role: Role
    name: Annotated[str, msgspec.Meta(max_length=300)] = ""
    """The Hub name of the part, or the last name of its folder."""
    license: Annotated[str, msgspec.Meta(pattern=NAME)] | None = None
    license_name: Annotated[str, msgspec.Meta(pattern=NAME)] | None = None
    link: Annotated[str, msgspec.Meta(pattern=_LINK)] | None = None
    texts: dict[Annotated[str, msgspec.Meta(pattern=_FILE)], str] = {}
    """The licence files and notices, by their names."""
    is_unread: bool = False
    """Whether the Hub could not be asked."""


def own_terms(given: str) -> Terms:
    """Return the terms that ``--license`` states, by a name or a file. Raises :class:`UsageError`."""
    (terms,) = stated_terms(read_license(given))
    name = terms.license_name
    if name:
        warn([f'--license: {name} is not a common name such as apache-2.0 or mit, so the card lists it under "other"'])
    return terms


def stated_terms(stated: StatedLicense) -> list[Terms]:
    """Return the organiser's own terms, or none if nothing is stated."""
    if stated.text:
        return [Terms("own", license="other", texts={"LICENSE": stated.text})]
    if stated.name is None:
        return []
    if stated.name in HUB_NAMES:
        return [Terms("own", license=stated.name)]
    return [Terms("own", license="other", license_name=stated.name.replace("+", "-"))]


def read_license(given: str) -> StatedLicense:
    """Check a value of ``--license``, and read its file if it names one. Raises :class:`UsageError`."""
    if os.path.isfile(given):
        try:
            text, size = _read_text(Path(given)), os.path.getsize(given)
        except OSError as error:
            raise UsageError(f"--license: cannot read {given}: {error.strerror}") from None
        if not text.strip() or "\0" in text or text.startswith("%PDF-") or size > MAX_TEXT:
            raise UsageError(f"--license: {given} is empty, too long or no plain text; give the licence as a text file")
        return StatedLicense(text=text)
    name = "-".join(given.lower().split())
    if not re.match(NAME, name) or re.match(_FILE, name) or name.endswith((".txt", ".md")):
        raise UsageError(f"--license takes a name such as apache-2.0, or an existing file, found {given[:80]!r}")
    return StatedLicense(name)


def _read_text(path: Path) -> str:
    with path.open("rb") as file:
        content = file.read(MAX_TEXT)
    is_wide = content.startswith((b"\xff\xfe", b"\xfe\xff"))
    try:
        return content.decode("utf-16" if is_wide else "utf-8-sig")
    except UnicodeDecodeError:
        return content.decode("cp1252", "replace")


def _terms_in(role: Role, name: str, paths: Mapping[str, Path]) -> Terms:
    """Return the terms in a model's ``README.md`` and licence files, which ``paths`` has by their names."""
    card: Any = None
    with contextlib.suppress(DataError):
        card = read_card(paths["README.md"], ["license"]) if "README.md" in paths else None

    def stated(key: str, pattern: str) -> str | None:
        value = card.get(key) if card else None
        value = value[0] if isinstance(value, list) and value else value
        if not isinstance(value, str):
            return None
        value = value if pattern == _LINK else "-".join(value.lower().split())
        return value if re.match(pattern, value) else None

    texts = {file: _read_text(path) for file, path in sorted(paths.items()) if file != "README.md"}
    license_name = stated("license_name", NAME)
    return Terms(role, name, stated("license", NAME), license_name, stated("license_link", _LINK), texts)


def _selected(names: Sequence[str]) -> list[str]:
    return [name for name in sorted(names) if name == "README.md" or re.match(_FILE, name)][: MAX_FILES + 1]


def _hub_terms(role: Role, repository: str, revision: str | None) -> Terms:
    """Return the terms of a Hub model. Those of a commit are kept in the cache. Raises :class:`AtollError`."""
    kept = cache_home() / "licenses" / hashlib.sha256(f"{role} {repository} {revision}".encode()).hexdigest()[:32]
    with contextlib.suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(kept.read_bytes(), type=Terms)
    commit, sizes = list_files(repository, revision)
    wanted = {name: sizes[name] for name in _selected(list(sizes))}
    with files.cache_errors():
        terms = _terms_in(role, repository, download_files(repository, commit, wanted, lambda *progress: None))
        if revision is not None:
            with files.new_file(kept) as temporary:
                temporary.write_bytes(msgspec.json.encode(terms))
    return terms


def _preset_terms(folder: str) -> Terms | None:
    """Return the terms of the presets' tokenizer, if ``folder`` is the copy of it that atoll has made."""
    is_preset = Path(folder).name == TOKENIZER.replace("/", "--")
    return Terms("tokenizer", TOKENIZER, LICENCE.lower()) if is_preset else None


def with_licenses(given: Mapping[str, Any], model: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``[model]`` table of a new run with the terms that an export could not find out by itself.

    Args:
        given: The table as the organiser has given it.
        model: The same table, whose tokenizer may have been replaced by a copy with further tokens.
    """
    if "license_hash" in model:
        return dict(model)
    base = None if given.get("from_scratch") else given.get("name")
    tokenizer = given.get("tokenizer", given.get("name"))
    is_copied = model.get("tokenizer") != given.get("tokenizer")
    sources: list[tuple[Role, Any]] = [("base", base), ("tokenizer", None if tokenizer == base else tokenizer)]
    found = []
    for role, name in sources:
        if name is None:
            continue
        folder = Path(os.path.expanduser(name))
        if role == "tokenizer" and (preset := _preset_terms(name)):
            found += [preset] if is_copied else []
        elif os.path.isdir(folder):
            with files.cache_errors():
                paths = {file: folder / file for file in _selected(os.listdir(folder)) if (folder / file).is_file()}
                found.append(_terms_in(role, printable(folder.resolve().name, 200), paths))
        elif role == "tokenizer" and is_copied:
            found.append(_hub_terms(role, name, given.get("tokenizer_revision")))
    if not any(terms.license or terms.texts for terms in found):
        return dict(model)
    with files.cache_errors(), tempfile.TemporaryDirectory() as temporary:
        path = Path(temporary, files.LICENSE_FILE)
        path.write_bytes(msgspec.json.encode(found))
        return {**model, "license_hash": files.add_part({path.name: path})}


def inherited_terms(config: AnyModelConfig, base: str | None) -> list[Terms]:
    """Return the terms of a model's base and tokenizer. ``base`` is the Hub repository that it was tuned from."""
    table = config.to_table()
    found: list[Terms] = []
    if (pin := config.pins().get("license")) is not None:
        try:
            found = msgspec.json.decode((files.folder_of(pin) / files.LICENSE_FILE).read_bytes(), type=list[Terms])
        except (OSError, msgspec.DecodeError) as error:
            raise ConfigError(f"the licences that the run pins cannot be read: {error}") from None
    known = {terms.role for terms in found}
    tokenizer = str(table.get("tokenizer", ""))
    on_hub: list[tuple[Role, str, Any]] = []
    if base is not None:
        on_hub.append(("base", base, table.get("revision")))
    elif "base" not in known and "weights_hash" in table and "name" in table and not table.get("from_scratch"):
        found.insert(0, Terms("base", printable(Path(str(table["name"])).name, 200)))
    if "tokenizer_revision" in table and tokenizer != base:
        on_hub.append(("tokenizer", tokenizer, table["tokenizer_revision"]))
    elif "tokenizer" not in known and (preset := _preset_terms(tokenizer)):
        found.append(preset)
    for role, repository, revision in on_hub:
        try:
            found.append(_hub_terms(role, repository, revision))
        except AtollError as error:
            warn([f"the export lacks the licence of {repository}; export again before you publish it ({error})"])
            found.append(Terms(role, repository, is_unread=True))
    return sorted((terms for terms in found if terms.role != "own"), key=lambda terms: terms.role)


def write_terms(terms: Sequence[Terms], folder: Path) -> list[dict[str, Any]]:
    """Write the licence files into an export, and return the ``licenses`` of its record.

    The terms that govern the weights, which come first, keep the names of their files. The others get their role.
    """
    names: dict[str, str] = {}  # The file of each text.
    records = []
    for part in terms:
        texts = dict(list(part.texts.items())[:MAX_FILES])
        if part.license == "apache-2.0" and not any(name.lower().startswith("licen") for name in texts):
            texts["LICENSE"] = _APACHE.read_text("utf-8")
        for name, text in texts.items():
            stem, dot, suffix = name.partition(".")
            if part is not terms[0] or part.role == "tokenizer":
                stem = f"{stem[:50]}-{part.role}"
            while text not in names and any(f"{stem}{dot}{suffix}".lower() == one.lower() for one in names.values()):
                stem += "-2"
            (folder / names.setdefault(text, f"{stem}{dot}{suffix}")).write_bytes(text.encode())
        link = part.link
        if link is None and "/" in part.name and re.fullmatch(REPOSITORY, part.name):
            link = f"https://huggingface.co/{part.name}"
        stated = {"license": part.license, "license_name": part.license_name, "link": link}
        written = list(dict.fromkeys(names[text] for text in texts.values()))
        records.append({"role": part.role, "name": part.name, **stated, "files": written, "unread": part.is_unread})
    return records
