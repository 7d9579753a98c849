"""Turns the link to a page of the Hub, as a user copies it from the browser, into the name that atoll uses."""

import re
from urllib.parse import unquote

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.printable import printable

_SITE = re.compile(r"(?i)https?://(www\.)?(huggingface\.co|hf\.co)/|(www\.)?huggingface\.co/")
_WEIGHT = re.compile(r"(:[\d.%]+)?$")
_OF_FILES = ("tree", "blob", "resolve")
_TABS = ("viewer", "discussions", "commits")


def model_name(text: str) -> str:
    """Return OWNER/NAME for the link to a model, and any other text as it is. Raises :class:`UsageError`."""
    parts = _parts_of(re.sub("^hf://", "https://huggingface.co/", text))
    if parts is None:
        return text
    if not parts or parts[0] in ("datasets", "spaces"):
        raise UsageError(f"{printable(text)} is not the page of a model; give a name such as OWNER/NAME, or a folder")
    name, rest = _split(parts)
    is_folder = rest[:1] == ["tree"]
    has_revision = len(rest) > 1 and rest[0] in _OF_FILES and rest[1] != "main"
    if has_revision or (is_folder and len(rest) > 2):
        raise UsageError(
            f"{printable(text)} is a branch, a commit or a subfolder of a model; download it and give its folder, or "
            f"give {printable(name)} for the model itself"
        )
    return name


def data_source(text: str) -> str:
    """Return hf://OWNER/NAME for the link to a data set, with its revision, its path and a weight after it.

    Any other text is returned as it is. Raises :class:`UsageError`.
    """
    link = _WEIGHT.sub("", text)
    weight = text.removeprefix(link)
    parts = _parts_of(link)
    if parts is None:
        return text
    if len(parts) < 2 or parts[0] != "datasets":
        raise UsageError(f"{printable(link)} is not the page of a data set, whose link has /datasets/ in it")
    name, rest = _split(parts[1:])
    source = f"hf://{name}"
    if len(rest) > 1 and rest[0] in _OF_FILES:
        revision = "" if rest[1] == "main" else f"@{rest[1]}"
        source = "/".join([source + revision, *map(unquote, rest[2:])])
    elif rest[:1] == ["viewer"] and rest[1:] not in ([], ["default"], ["default", "train"]):
        raise UsageError(
            f"{printable(link)} shows a subset or a split, but not which files it has; give {printable(source)}, or "
            "the link to a folder under Files"
        )
    return source + weight


def _parts_of(link: str) -> list[str] | None:
    """Return the components of the path in a link to the Hub, or None if it is no such link."""
    site = _SITE.match(link)
    if site is None:
        return None
    path = re.split("[?#]", link[site.end() :])[0]
    return [part for part in path.strip().split("/") if part]


def _split(parts: list[str]) -> tuple[str, list[str]]:
    """Return the repository and what follows it. The oldest ones, such as gpt2, have no owner."""
    length = 1 if len(parts) > 1 and parts[1] in (*_OF_FILES, *_TABS) else 2
    return "/".join(parts[:length]), parts[length:]
