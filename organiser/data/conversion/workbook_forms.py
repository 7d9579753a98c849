"""Rewrites the forms of a workbook that spreadsheet programs open, but openpyxl does not."""

import io
import re
import zipfile
from typing import IO

from .output import Unreadable

_USUAL_NAMESPACES = {
    b"http://purl.oclc.org/ooxml/spreadsheetml/main": b"http://schemas.openxmlformats.org/spreadsheetml/2006/main",
    b"http://purl.oclc.org/ooxml/officeDocument/": b"http://schemas.openxmlformats.org/officeDocument/2006/",
}
"""What openpyxl expects in place of the namespaces of Strict Open XML."""
_STYLES = "xl/styles.xml"
_STRINGS = "xl/sharedStrings.xml"
_TYPES = "[Content_Types].xml"


def in_usual_form(archive: zipfile.ZipFile) -> IO[bytes] | None:
    """Return a copy of a workbook that openpyxl reads, or None if it needs none. Raises :class:`Unreadable`."""
    names = dict.fromkeys(archive.namelist())
    if "content.xml" in names and _TYPES not in names:
        raise Unreadable("it is an OpenDocument file in spite of its name; save it in Excel's format")
    is_strict = "_rels/.rels" in names and b"//purl.oclc.org/ooxml/" in archive.read("_rels/.rels")
    mended = {}
    if _STRINGS not in names and _STRINGS.encode() in archive.read(_TYPES):
        mended[_STRINGS] = b"<sst/>"  # A cell that refers to one of its texts still fails.
    if _STYLES in names:
        styles = archive.read(_STYLES)
        if (usual := _usual_styles(styles)) != styles:
            mended[_STYLES] = usual
    if not is_strict and not mended:
        return None
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as copy:
        for name in names | mended:
            if name.endswith((".xml", ".rels")):
                content = mended.get(name) or archive.read(name)
                copy.writestr(name, _from_strict(content) if is_strict else content)
    return file


def _from_strict(content: bytes) -> bytes:
    for strict, usual in _USUAL_NAMESPACES.items():
        content = content.replace(b'="' + strict, b'="' + usual)
    return content.replace(b' dateCompatibility="0"', b"")


def _usual_styles(content: bytes) -> bytes:
    """Return the styles without what openpyxl refuses or miscounts. Cells refer to them by their positions."""
    if b":AlternateContent" in content:
        content = _with_fallbacks(content)
    content = re.sub(rb"<((?:\w+:)?)fill ?/>", rb"<\1fill><\1patternFill/></\1fill>", content)
    return re.sub(rb"(<(?:\w+:)?cellStyle)(?=\s)(?![^<>]*\sname\s*=)", rb'\1 name=""', content)


def _with_fallbacks(content: bytes) -> bytes:
    """Replace each entry that is written in a program's own way by its standard form."""
    from openpyxl.xml.functions import fromstring, tostring

    root = fromstring(content)
    for entry in root.findall(".//{*}AlternateContent"):
        parent = entry.getparent()
        at = parent.index(entry)
        parent[at : at + 1] = entry.findall("{*}Fallback/*")
    return bytes(tostring(root))
