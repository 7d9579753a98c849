"""Makes the workbooks, PDFs and chat exports that the tests of conversion read."""

import io
import zipfile
import zlib
from pathlib import Path

import openpyxl

from atoll.organiser.data.pinning import survey_of

from ...node.data.chats import config

WRITTEN = Path(__file__).with_name("libreoffice")

FAQ = [["question", "answer"], ["When is high water?", "At six."], ["And low water?", "At noon."]]


def survey(path, **fields):
    return survey_of(config(path=str(path), **{"hold_out": True} | fields), None)


def workbook(**sheets):
    book = openpyxl.Workbook()
    book.remove(book.active)
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        for row in rows:
            sheet.append(row)
    book.save(file := io.BytesIO())
    return file.getvalue()


def zipped(files):
    with zipfile.ZipFile(file := io.BytesIO(), "w") as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return file.getvalue()


def document(body, styles="", numbering=""):
    spaces = 'xmlns="urn:word" xmlns:m="urn:math"'
    link = '<Relationship Type="a/officeDocument" Target="word/document.xml"/>'
    return zipped(
        {
            "_rels/.rels": f"<Relationships>{link}</Relationships>",
            "word/document.xml": f"<document {spaces}><body>{body}</body></document>",
            "word/styles.xml": f"<styles {spaces}>{styles}</styles>",
            "word/numbering.xml": f"<numbering {spaces}>{numbering}</numbering>",
        }
    )


def run(text, form=""):
    return f"<r><rPr>{form}</rPr><t>{text}</t></r>"


def pdf(*pages):
    """Return a PDF with these content streams. PDFium rebuilds the missing table of objects."""
    kids = " ".join(f"{4 + 2 * at} 0 R" for at in range(len(pages)))
    objects = [b"<</Type/Catalog/Pages 2 0 R>>", f"<</Type/Pages/Kids[{kids}]/Count {len(pages)}>>".encode()]
    objects.append(b"<</Type/Font/Subtype/Type1/BaseFont/Courier>>")
    for content in map(zlib.compress, pages):
        page = b"<</Type/Page/Parent 2 0 R/MediaBox[0 0 600 800]/Resources<</Font<</F 3 0 R>>>>/Contents %d 0 R>>"
        objects.append(page % (len(objects) + 2))
        objects.append(b"<</Filter/FlateDecode/Length %d>>stream\n%s\nendstream" % (len(content), content))
    body = b"".join(b"%d 0 obj\n%s\nendobj\n" % pair for pair in enumerate(objects, 1))
    return b"%PDF-1.4\n" + body + b"trailer<</Root 1 0 R>>\n%%EOF"


def page(*lines):
    return ("BT /F 10 Tf 12 TL 50 700 Td " + " ".join(f"({line}) '" for line in lines) + " ET").encode()


def node(parent, role, text, **fields):
    content = {"content_type": "text", "parts": [text]}
    return {"parent": parent, "message": {"author": {"role": role}, "content": content, "recipient": "all"} | fields}


PICTURE = {"content_type": "multimodal_text", "parts": [{"content_type": "image_asset_pointer"}, "What is this?"]}
CHATGPT = {
    "title": "Tides",
    "mapping": {
        "root": {"parent": None, "message": None},
        "system": node("root", "system", "You are an assistant."),
        "edited": node("system", "user", "When is high water?"),
        "thought": node("edited", "assistant", "", content={"content_type": "thoughts", "thoughts": []}),
        "call": node("thought", "assistant", "search('tides')", recipient="web"),
        "result": node("call", "tool", "six"),
        "answer": node("result", "assistant", "At six. \ue200cite\ue202turn0search1\ue201"),
        "picture": node("answer", "user", "", content=PICTURE),
        "seen": node("picture", "assistant", "A gull."),
        "first": node("system", "user", "When is hihg water?", create_time=9),
        "abandoned": node("first", "assistant", "Do you mean high water?", create_time=10),
    },
    "current_node": "seen",
}
