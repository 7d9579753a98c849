"""Looks into the XML of Office files without regard to namespaces, which differ between the forms of the standard."""

import zipfile
from typing import Any

from .output import check_size

Element = Any
OFF = ("0", "false", "off")
"""The values that switch a setting off."""


def parse_part(archive: zipfile.ZipFile, name: str) -> Element:
    """Return the root of an XML file in an archive. No entity is expanded or loaded."""
    from lxml import etree

    check_size(archive.getinfo(name).file_size)
    parser = etree.XMLParser(resolve_entities=False, no_network=True, remove_comments=True, remove_pis=True)
    return etree.fromstring(archive.read(name), parser)


def tag_of(element: Element) -> str:
    return str(element.tag).rpartition("}")[2]


def children(element: Element, tag: str) -> list[Element]:
    return [] if element is None else element.findall(f"{{*}}{tag}")


def attribute(element: Element, name: str) -> str | None:
    return next((value for key, value in element.items() if key.rpartition("}")[2] == name), None)


def setting(element: Element, *tags: str) -> str | None:
    """Return the value of the descendant at a path of tags, "" if it has none, or None if it is missing."""
    found = None if element is None else element.find("/".join(f"{{*}}{tag}" for tag in tags))
    return None if found is None else attribute(found, "val") or ""


def is_on(element: Element, *tags: str) -> bool:
    return setting(element, *tags) not in (None, *OFF)
