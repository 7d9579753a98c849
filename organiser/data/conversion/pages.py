"""Reads the files that hold HTML: a saved web page, a page with its resources in one file (MHTML), and an EPUB book."""

import email
import os
import posixpath
import re
import zipfile
from dataclasses import replace
from email.message import Message
from html import escape
from pathlib import Path
from urllib.parse import quote, unquote

from atoll.node.data.formats.streams import HEAD

from .charsets import Decoder
from .office_xml import parse_part
from .output import Output, Unreadable, check_size, read_whole, text_output
from .page_text import PageReader

_NO_TEXT = "if a script fills the page, open it in a browser and save it as a complete page"
_SELF_CLOSED = re.compile(r"<(?!(?:br|hr|img|input|meta|link|col)\b)([a-z][\w:]*+)([^<>]*)/>")
_STYLE_OR_CDATA = re.compile(r"(?s)<style\b[^<>]*+(?<!/)>.*?(?:</style|\Z)|<!\[CDATA\[(?P<text>.*?)(?:\]\]>|\Z)")
_MIME_HEADER = re.compile(rb"(?:[\w-]+:.*\n(?:[ \t].*\n)*){0,20}?(?i:content-type: *multipart/related)")


def convert_page(path: Path) -> Output:
    """Return the text of an HTML or MHTML file. Raises :class:`Unreadable`."""
    content = read_whole(path)
    decoder = Decoder()
    linked: list[Path] = []
    is_named_mhtml = path.suffix.lower() in (".mht", ".mhtml") and not content[:HEAD].lstrip().startswith(b"<")
    if is_named_mhtml or _MIME_HEADER.match(content[:4096]):
        html, location, sheets = _unpacked(content, decoder)
        reader = PageReader(sheets.get)
    else:
        html, location = decoder.page(content), quote(os.fsencode(path.absolute()))
        reader = PageReader(lambda address: _local_sheet(address, path, linked))
    text = reader.read(_as_html(html) if path.suffix.lower() == ".xhtml" else html, location)
    return replace(text_output(text, reader.losses() + decoder.losses(), _NO_TEXT), linked=linked)


def _local_sheet(address: str, page: Path, linked: list[Path]) -> str | None:
    """Return a style sheet on this machine, and add the places where it was looked for to ``linked``."""
    if not address.startswith("/") or address.startswith("//"):
        return None
    name = re.sub("[?#][^/]*$", "", address)
    # A site's own address, such as /css/site.css, starts at one of the folders above the page. wget keeps the query.
    for path in dict.fromkeys([Path(name), Path(address), *(top / name[1:] for top in page.absolute().parents)]):
        linked.append(path)
        if os.path.isfile(path):
            return read_whole(path).decode("utf-8-sig", "replace")
    return None


def _unpacked(content: bytes, decoder: Decoder) -> tuple[str, str, dict[str, str]]:
    """Return the page in an MHTML file, its address and the style sheets. Further pages are frames."""
    # Chrome writes a title of several lines into the headers as it is, which would end them early.
    start = re.search(rb"(?im)^content-type: *multipart/", content[:HEAD])
    parts = list(email.message_from_bytes(content[start.start() if start else 0 :]).walk())
    pages = [part for part in parts if part.get_content_type() in ("text/html", "application/xhtml+xml")]
    if not pages:
        raise Unreadable("it holds no web page; save it again")
    sheets = {}
    for part in parts:
        if part.get_content_type() == "text/css" and isinstance(sheet := part.get_payload(decode=True), bytes):
            sheets[unquote(_address_of(part))] = sheet.decode("utf-8-sig", "replace")
    return decoder.part(pages[0]), _address_of(pages[0]), sheets


def _address_of(part: Message) -> str:
    identifier = str(part.get("Content-ID", "")).strip("<> ")
    return "".join(str(part.get("Content-Location", f"cid:{identifier}")).split())


def _as_html(xhtml: str) -> str:
    """Return XHTML as HTML, in which ``<title/>`` would take the rest of the page for its content."""
    xhtml = _STYLE_OR_CDATA.sub(_without_cdata, xhtml)
    return _SELF_CLOSED.sub(r"<\1\2></\1>", xhtml)


def _without_cdata(found: re.Match[str]) -> str:
    """HTML takes a CDATA section for a comment, and CSS takes it for a faulty rule."""
    if found["text"] is not None:
        return escape(found["text"])
    return found[0].replace("<![CDATA[", "").replace("]]>", "")


def convert_book(path: Path) -> Output:
    """Return the chapters of an EPUB file in their reading order. Raises :class:`Unreadable`."""
    with zipfile.ZipFile(path) as archive:
        package_name = parse_part(archive, "META-INF/container.xml").find(".//{*}rootfile").get("full-path")
        package = parse_part(archive, package_name)
        items = {item.get("id"): item for item in package.iterfind(".//{*}item")}

        def names(ids: list[str], media_type: str) -> list[str]:
            paths = (unquote(items[key].get("href")) for key in ids if media_type in items[key].get("media-type", ""))
            return [posixpath.normpath(posixpath.join(posixpath.dirname(package_name), name)) for name in paths]

        chapters = names([entry.get("idref") for entry in package.iterfind(".//{*}itemref")], "html")
        sheets = [name for name in names(list(items), "css") if name in archive.NameToInfo]
        if _encrypted(archive).intersection(chapters):
            raise Unreadable("it is encrypted (DRM); use a copy without that protection")
        check_size(sum(archive.getinfo(name).file_size for name in chapters + sheets))
        reader = PageReader({f"/{name}": archive.read(name).decode("utf-8-sig", "replace") for name in sheets}.get)
        decoder = Decoder()
        texts = []
        for name in chapters:
            texts.append(reader.read(_as_html(decoder.page(archive.read(name))), quote(f"/{name}")))
    return text_output("\n\n".join(filter(None, texts)), reader.losses() + decoder.losses())


def _encrypted(archive: zipfile.ZipFile) -> set[str]:
    name = "META-INF/encryption.xml"
    references = parse_part(archive, name).iterfind(".//{*}CipherReference") if name in archive.NameToInfo else ()
    return {unquote(reference.get("URI", "")) for reference in references}
