"""Text that its owner cannot see is left out of PDFs, workbooks, documents and pages, and the text beside it stays."""

import functools
import io
import zipfile

import openpyxl
import pytest
from openpyxl.formatting.rule import FormulaRule
from openpyxl.styles import Font, PatternFill
from openpyxl.styles.colors import Color

from atoll.organiser.data.conversion.output import Unreadable
from atoll.organiser.data.conversion.store import MAILBOX, PAGE, convert

from ...node.data.inputs import put
from .originals import document, page, pdf, run, zipped
from .visible_files import convert_as, open_document, slides

UNSEEN = "left out 4 characters that cannot be seen"


@pytest.fixture
def converted(tmp_path):
    return functools.partial(convert_as, tmp_path)


def line(text="code", y=500):
    return f"BT /F 10 Tf 50 {y} Td ({text}) Tj ET"


def picture(box, pattern="55AA"):
    """Return a picture of 256 by 256 pixels, whose rows take turns with the two bytes of the pattern."""
    rows = (pattern[:2] * 32 + pattern[2:] * 32) * 128
    return f"q {box} cm BI /W 256 /H 256 /BPC 1 /CS /G /F /AHx ID {rows}> EI Q"


CODE = line()
BOX = "45 495 100 15 re f"
SCAN = picture("600 0 0 800 0 0")
ANNOTATION = b"/Annots[<</Subtype/%s/Rect[45 495 145 510]/QuadPoints[45 510 145 510 45 495 145 495]/C[%s]/IC[0]>>]"
RESOURCES = b"/ExtGState<</Clear<</ca 0>>/Half<</ca 0.5>>>>/Properties<</Off 9 0 R>>"
LAYERS = b"/OCProperties<</OCGs[9 0 R]/D<</OFF[9 0 R]>>>>"


def drawn(content, entries=b""):
    file = pdf(page("High water is at six, and the ferry leaves the pier soon after it.") + f" {content}".encode())
    file = file.replace(b"/Resources<<", entries + b"/Resources<<" + RESOURCES)
    return file.replace(b"/Catalog", b"/Catalog" + LAYERS).replace(b"trailer", b"9 0 obj<</Type/OCG>>endobj\ntrailer")


HIDDEN_IN_A_PDF = {
    "under a black box": f"{CODE} {BOX}",
    "on a black box": f"{BOX} {CODE}",
    "under a white box": f"{CODE} 1 g {BOX}",
    "white": f"1 g {CODE}",
    "nearly white": f"0.98 g {CODE}",
    "tiny": "BT /F 0.8 Tf 50 500 Td (code) Tj ET",
    "transparent": f"/Clear gs {CODE}",
    "without paint": f"3 Tr {CODE}",
    "without paint on a rule": f"0 502 600 1 re f 3 Tr {CODE}",
    "clipped": f"0 0 40 800 re W n {CODE}",
    "off the page": line(y=900),
    "on a hidden layer": f"/OC /Off BDC {CODE} EMC",
    "under a picture": f"{CODE} {picture('200 0 0 200 0 400')}",
    "on a blank scan": f"{picture('600 0 0 800 0 0', 'FFFF')} 3 Tr {CODE}",
    "blacked out on a scan": f"{SCAN} 1 g 0 680 600 30 re f 0 g {BOX} 3 Tr {CODE}",
}


@pytest.mark.parametrize("entries", [b"", b"/Rotate 90/CropBox[20 30 590 790]"])
@pytest.mark.parametrize("case", HIDDEN_IN_A_PDF)
def test_a_pdf_loses_the_text_that_it_does_not_show(converted, case, entries):
    beside = line("Low water is at noon, when no ferry leaves the pier, and the harbour is dry.", 100)
    text, losses = converted("a.pdf", drawn(f"q {HIDDEN_IN_A_PDF[case]} Q {beside}", entries))
    assert "code" not in text
    assert "Low water is at noon" in text
    assert any("cannot be seen" in loss for loss in losses)


SHOWN_IN_A_PDF = {
    "white on black": f"{BOX} 1 g {CODE}",
    "small": "BT /F 3 Tf 50 500 Td (code) Tj ET",
    "pale": f"0.85 g {CODE}",
    "yellow": f"1 1 0 rg {CODE}",
    "under a tint": f"{CODE} /Half gs {BOX}",
    "outlined": f"1 g 1 Tr {CODE}",
    "drawn again on a patch": f"{CODE} 1 g {BOX} 0 g {CODE}",
    "with a white shadow": "".join(
        f"{g} g BT /F 10 Tf {50 + 6 * n} {500 - g} Td ({c}) Tj ET " for n, c in enumerate("code") for g in (1, 0)
    ),
    "recognised in a picture": f"{picture('200 0 0 200 0 400')} 3 Tr {CODE}",
    "recognised and transparent": f"{picture('200 0 0 200 0 400')} /Clear gs {CODE}",
    "recognised beneath a scan": f"{CODE} {SCAN}",
}


@pytest.mark.parametrize("case", SHOWN_IN_A_PDF)
def test_a_pdf_keeps_the_text_that_it_shows(converted, case):
    text, _ = converted("a.pdf", drawn(SHOWN_IN_A_PDF[case]))
    assert text.endswith("after it.\ncode")


def test_only_the_covered_part_of_a_line_is_left_out(converted):
    box = "74 499.5 24 10 re f"  # The tails of the letters stick out below it.
    assert converted("a.pdf", drawn(f"{line('PIN:gypj.')} {box}"))[0].endswith("\nPIN:\t.")


def test_the_label_on_a_box_does_not_reveal_the_text_under_it(converted):
    text, losses = converted("a.pdf", drawn(f"{CODE} {BOX} 1 g {line('REMOVED')}"))
    assert (text.partition("\n")[2], losses) == ("REMOVED", [UNSEEN])


@pytest.mark.parametrize(
    ("kind", "is_shown"), [((b"Square", b"0"), False), ((b"Highlight", b"0"), False), ((b"Highlight", b"1 1 0"), True)]
)
def test_an_annotation_can_cover_text(converted, kind, is_shown):
    assert ("code" in converted("a.pdf", drawn(CODE, ANNOTATION % kind))[0]) == is_shown


@pytest.fixture
def sheet():
    sheet = openpyxl.Workbook().active
    for row in ("abc", "def", "ghi"):
        sheet.append(list(row))
    return sheet


def saved(sheet):
    sheet.parent.save(file := io.BytesIO())
    return file.getvalue()


def test_hidden_rows_and_columns_are_left_out(converted, sheet):
    sheet.row_dimensions[2].hidden = True
    sheet.column_dimensions.group("A", "B", hidden=True)
    assert converted("a.xlsx", saved(sheet)) == ("c\ni", ["left out 7 hidden cells, as in hidden rows and columns"])


def test_a_merged_cell_is_shown_although_its_first_row_and_column_are_hidden(converted, sheet):
    sheet.merge_cells("A2:B3")
    sheet.row_dimensions[2].hidden = sheet.column_dimensions["A"].hidden = True
    assert converted("a.xlsx", saved(sheet))[0] == "b,c\nd,i"


@pytest.mark.parametrize(
    ("style", "is_shown"),
    [
        ({"number_format": ";;;"}, False),
        ({"font": Font(color="FFFFFF")}, False),
        ({"font": Font(color=Color(theme=0))}, False),
        ({"font": Font(color="000080"), "fill": PatternFill("solid", "000080")}, False),
        ({"font": Font(color="FFFFFF"), "fill": PatternFill("solid", "000080")}, True),
        ({"font": Font(color=Color(theme=0, tint=-0.5))}, True),
    ],
)
def test_a_style_can_hide_a_cell(converted, sheet, style, is_shown):
    for name, value in style.items():
        setattr(sheet["B2"], name, value)
    assert converted("a.xlsx", saved(sheet))[0].split("\n")[1] == ("d,e,f" if is_shown else "d,,f")


def test_a_white_font_stays_where_a_rule_may_paint_its_ground(converted, sheet):
    sheet["B2"].font = Font(color="FFFFFF")
    sheet.conditional_formatting.add("B2", FormulaRule(["TRUE"], fill=PatternFill("solid", bgColor="000080")))
    assert "e" in converted("a.xlsx", saved(sheet))[0]


WHITE = run("code", '<color val="FFFFFF"/>')
DARK = '<shd val="clear" fill="000080"/>'
RTF = r"{\rtf1{\colortbl;\red255\green255\blue255;\red0\green0\blue128;}a\par{%s code}\par}"
WHITE_STYLE = '<o:styles><s:style s:name="W"><s:text-properties s:color="#ffffff" %s/></s:style></o:styles>'
WHITE_PARAGRAPH = '<t:p>a</t:p><t:p t:style-name="W">code</t:p>'
DOCUMENTS = {
    "hidden.docx": document(f"<p>{run('a')}{WHITE}</p>"),
    "shaded.docx": document(f"<p><pPr>{DARK}</pPr>{WHITE}</p>"),
    "styled.docx": document(
        f'<p><pPr><pStyle val="H"/></pPr>{WHITE}</p>', f'<style styleId="H"><pPr>{DARK}</pPr></style>'
    ),
    "table.docx": document(f"<tbl><tr><tc><p>{WHITE}</p></tc></tr></tbl>"),
    "cover.docx": document(f"<p><r><anchor/></r></p><p>{WHITE}</p>"),
    "hidden.rtf": RTF % r"\cb1\cf1",
    "shaded.rtf": RTF % r"\highlight2\cf1",
    "black-again.rtf": RTF % r"\cf1\cf0",
    "hidden.odt": open_document("text", WHITE_PARAGRAPH, WHITE_STYLE % ""),
    "shaded.odt": open_document("text", WHITE_PARAGRAPH, WHITE_STYLE % 's:background-color="#000080"'),
}


@pytest.mark.parametrize("name", DOCUMENTS)
def test_white_text_in_a_document_needs_a_ground(converted, name):
    text, losses = converted(name, DOCUMENTS[name])
    is_hidden = name.startswith("hidden")
    assert ("code" not in text, losses == ["hidden text is left out"]) == (is_hidden, is_hidden)


COVER = "position:absolute;background:black"
FILLING = "top:0;left:0;width:100%;height:100%"
PLACE = "top:0;left:0;width:90px;height:20px"
HIDDEN_ON_A_PAGE = [
    "<div style='opacity:0'><p style='opacity:1'>code</div>",
    "<script></script><p style='opacity:0'>code",
    "<script></script><p style='opacity:0;position:absolute;transition:opacity 1s'>code",
    "<p style='opacity:.01'>code",
    "<p style='filter:blur(1px) opacity(0%)'>code",
    "<p style='color:#fefefe'>code",
    "<p style='color:rgba(0,0,0,.01)'>code",
    "<p hidden>code",
    "<div style='visibility:hidden'>code<p style='visibility:visible'></div>",
    "<div popover>code</div>",
    "<dialog>code</dialog>",
    "<p style='position:absolute;left:-9999px'>code",
    "<p style='text-indent:-999em'>code",
    "<p style='position:absolute;clip:rect(0, 0, 0, 0)'>code",
    "<p style='clip-path:inset(50%)'>code",
    "<p style='transform:scale(0)'>code",
    "<div style='max-height:0;overflow:hidden'>code</div>",
    "<div style='color:transparent'><p>code</div>",
    "<p style='font:0/0 a'>code",
    "<p><font color=#FFFFFF>code</font>",
    "<div style='background:black'><p style='color:rgb(0,0,0)'>code</div>",
    "<table><tr style='opacity:0'><td>code</table>",
    f"<span style='position:relative'>code<span style='{COVER};inset:0'></span></span>",
    f"<div style='position:relative'><p>code</p><div style='{COVER};{FILLING}'></div></div>",
    f"<div style='position:relative'><div style='{COVER};{FILLING}'></div><p>code</p></div>",
    f"<div style='position:relative;width:90px;height:9px'>code<p style='{COVER};{PLACE}'></div>",
    f"<p style='position:absolute;{PLACE}'>code<p style='{COVER};{PLACE}'>",
    f"<p style='{COVER};{PLACE};z-index:2'><p style='position:absolute;{PLACE};z-index:1'>code",
]
SHOWN_ON_A_PAGE = [
    f"<div style='position:relative'>code<p style='{COVER};inset:0;opacity:.5'></div>",
    f"<div style='position:relative'>code<p style='{COVER};inset:0;background:#0008'></div>",
    f"<div style='position:relative'>code<p style='{COVER};inset:0;z-index:-1'></div>",
    f"<div style='position:relative'>code<p style='{COVER};inset:0;display:none'></div>",
    f"<div style='position:relative'>code<p style='{COVER};{PLACE}'></div>",
    f"<div style='position:relative'><p style='{COVER};inset:0'><div><p style='position:relative'>code</div></div>",
    f"<p style='{COVER};{PLACE}'><p style='position:absolute;{PLACE}'>code",
    "<div style='visibility:hidden'><p style='visibility:visible'>code</div>",
    "<p style='color:#ddd;opacity:.4'>code",
    "<div style='font-size:0'> <p style='font-size:14px'>code</div>",
    "<div style='font-size:0'><p style='font:bold 14px serif'>code</div>",
    "<p style='opacity:0.5;font-size:0.8em;left:-9999px'>code",
    "<p style='opacity:0;animation:appear 1s forwards'>code",
    "<script></script><p style='opacity:0;transform:translateY(20px)'>code",
    "<script></script><p data-aos=fade style='opacity:0'>code",
    "<div style='height:0;padding-bottom:56%;overflow:hidden'>code</div>",
    "<div style='height:0'>code</div>",
    "<p style='color:transparent;background:linear-gradient(red,blue);-webkit-background-clip:text'>code",
    "<table bgcolor=navy><tr><td style='color:white'>code</table>",
    "<div style='background:url(sea.jpg) white'><p style='color:white'>code</div>",
    "<div style='position:relative'><img src=sea.jpg><p style='color:white'>code</div>",
    "<div style='background:var(--sea)'><p style='color:white'>code</div>",
    "<link rel=stylesheet href=https://example.org/a.css><p class=dark style='color:white'>code",
    "<style>body{color:white}</style><video style='position:fixed'></video><p>code",
    "<p style='color:white'><a href=b>code</a>",
    "<p class=katex-mathml style='position:absolute;clip:rect(1px,1px,1px,1px)'><math><mi>code</mi></math>",
]


@pytest.mark.parametrize("html", HIDDEN_ON_A_PAGE + SHOWN_ON_A_PAGE)
def test_a_page_and_a_mail_give_what_can_be_seen(converted, html):
    text, losses = ("a", [UNSEEN]) if html in HIDDEN_ON_A_PAGE else ("a\ncode", [])
    assert converted("a.html", f"<p>a</p>{html}") == (text, losses)
    assert converted("a.eml", f"Subject: b\nContent-Type: text/html\n\n<p>a</p>{html}") == (f"b\n\n{text}", losses)


@pytest.mark.parametrize("address", ["../css/a%20b.css?v=2", "/css/a b.css"])
def test_the_style_sheets_beside_a_page_are_applied_as_they_now_are(tmp_path, address):
    html = f"<link rel=stylesheet href='{address}'><p>10<span>6</span><p class=note>code"
    site = put(
        tmp_path / "my site #1", {"docs/a.html": html, "css/a b.css": "@import 'c.css';span{vertical-align:super}"}
    )
    assert convert(site / "docs/a.html", PAGE).parts[""].read_text() == "10⁶\ncode\n"
    (site / "css/c.css").write_text(".note{display:none}")
    assert convert(site / "docs/a.html", PAGE).parts[""].read_text() == "10⁶\n"


def paint(colour):
    kind = "srgbClr" if len(colour) == 6 else "schemeClr"
    return f'<a:solidFill><a:{kind} val="{colour}"/></a:solidFill>'


def box(text="", ink="", fill="", left=100, width=200, more=""):
    place = f'<a:xfrm><a:off x="{left}" y="100"/><a:ext cx="{width}" cy="100"/></a:xfrm><a:prstGeom prst="rect"/>'
    body = f"<txBody><a:p><a:r><a:rPr>{ink}</a:rPr><a:t>{text}</a:t></a:r></a:p></txBody>"
    return f'<sp><nvSpPr><cNvPr id="{left}"/><nvPr/></nvSpPr><spPr>{place}{fill}</spPr>{more}{body}</sp>'


def deck(shapes, master="", background=""):
    """Return slides with a layout, a master and a theme, whose bg1 is white and whose accent1 is navy."""
    with zipfile.ZipFile(io.BytesIO(slides(box("a", left=700) + shapes))) as archive:
        files = {name: archive.read(name).decode() for name in archive.namelist()}
    spaces = files["ppt/slides/a.xml"].removeprefix("<sld ").partition(">")[0]
    links = files["ppt/slides/_rels/a.xml.rels"].replace("/chart", "/{0}", 1).replace("charts/c", "{0}s/a")
    colours = '<a:lt1><a:sysClr lastClr="FFFFFF"/></a:lt1><a:accent1><a:srgbClr val="000080"/></a:accent1>'
    sheet = f"<cSld>{background}<spTree>{master}</spTree></cSld>"
    files |= {
        "ppt/slides/_rels/a.xml.rels": links.format("slideLayout"),
        "ppt/slideLayouts/a.xml": f"<sldLayout {spaces}><cSld><spTree/></cSld></sldLayout>",
        "ppt/slideLayouts/_rels/a.xml.rels": links.format("slideMaster"),
        "ppt/slideMasters/a.xml": f'<sldMaster {spaces}>{sheet}<clrMap bg1="lt1"/></sldMaster>',
        "ppt/slideMasters/_rels/a.xml.rels": links.format("theme"),
        "ppt/themes/a.xml": f"<a:theme {spaces}><a:clrScheme>{colours}</a:clrScheme></a:theme>",
    }
    return zipped(files)


def open_deck(shapes, page=""):
    styles = {"W": 's:color="#ffffff"', "N": 'd:fill="solid" d:fill-color="#000080"'}
    sheet = "".join(f'<s:style s:name="{name}"><s:properties {form}/></s:style>' for name, form in styles.items())
    first = "<d:frame><d:text-box><t:p>a</t:p></d:text-box></d:frame>"
    return open_document("presentation", f"<d:page {page}>{first}{shapes}</d:page>", f"<o:styles>{sheet}</o:styles>")


WHITE_BOX = box("code", paint("FFFFFF"))
NAVY = paint("accent1")
NAVY_SLIDE = f"<bg><bgPr>{NAVY}</bgPr></bg>"
WHITE_FONT = '<style><a:fillRef idx="1"><a:schemeClr val="accent1"/></a:fillRef><a:fontRef><a:schemeClr val="lt1"/>'
WHITE_FONT += "</a:fontRef></style>"
AREA = 'd:x="1cm" d:y="1cm" d:width="5cm" d:height="2cm"'
WHITE_FRAME = f'<d:frame {AREA}><d:text-box><t:p><t:span t:style-name="W">code</t:span></t:p></d:text-box></d:frame>'
NAVY_RECTANGLE = f'<d:rect d:style-name="N" {AREA}/>'
SLIDES = {
    "hidden white.pptx": deck(WHITE_BOX),
    "hidden by the theme.pptx": deck(box("code", paint("bg1"))),
    "hidden without a fill.pptx": deck(box("code", "<a:noFill/>")),
    "hidden on a navy slide.pptx": deck(box("code", paint("000080")), background=NAVY_SLIDE),
    "hidden beside a shape.pptx": deck(box(fill=NAVY, left=400) + WHITE_BOX),
    "hidden in a cleared shape.pptx": deck(box("code", fill="<a:noFill/>", more=WHITE_FONT)),
    "hidden under a shape.pptx": deck(box("code") + box(fill=NAVY, left=50, width=300)),
    "partly under a shape.pptx": deck(box("code") + box(fill=NAVY, left=250)),
    "in a shape.pptx": deck(box("code", more=WHITE_FONT)),
    "on a shape.pptx": deck(box(fill=NAVY, left=250) + WHITE_BOX),
    "on a picture.pptx": deck("<pic><spPr/></pic>" + WHITE_BOX),
    "on the master's shape.pptx": deck(WHITE_BOX, master=box(fill=NAVY)),
    "on a navy slide.pptx": deck(WHITE_BOX, background=NAVY_SLIDE),
    "highlighted.pptx": deck(box("code", paint("FFFFFF") + "<a:highlight/>")),
    "hidden white.odp": open_deck(WHITE_FRAME),
    "hidden under a shape.odp": open_deck(WHITE_FRAME.replace('"W"', '""') + NAVY_RECTANGLE),
    "on a shape.odp": open_deck(NAVY_RECTANGLE + WHITE_FRAME),
    "on a navy slide.odp": open_deck(WHITE_FRAME, 'd:style-name="N"'),
}


@pytest.mark.parametrize("name", SLIDES)
def test_a_slide_gives_the_text_that_stands_out_from_its_ground(converted, name):
    expected = ("a", ["hidden text is left out"]) if name.startswith("hidden") else ("a\ncode", [])
    assert converted(name, SLIDES[name]) == expected


def test_a_page_under_its_loading_screen_stays(converted):
    html = f"<body style='position:relative'><p>code</p><div style='{COVER};inset:0'></div>"
    assert converted("a.html", html) == ("code", [])


INDEX = """// <!-- <mdb:mork:z v="1.4"/> -->
< <(a=c)> // (f=iso-8859-1)
  (80=ns:msg:db:row:scope:msgs:all)(83=message-id)(A4=expungedBytes)(BE
    =junkscore)>
<(80=1$24a@example.org)(83=2\\
@example.org)(84=100)(85=A subject \\) [with] <signs>)>
{1:^80 {(k^96:c)(s=9)} [1(^83^80)(^BE^84)] [2(^83^83)(^BE=0)]}
{1:^9F {(k^A0:c)(s=9u)} [1(^A4=0)]}
"""


def test_thunderbirds_index_tells_what_is_junk_or_not_yet_compacted(tmp_path):
    names = ("1$a", "2")
    inbox = "".join(f"From - Sat Jan 09 10:00:00 2027\nMessage-ID: <{n}@example.org>\nTo: b\n\nNo {n}\n" for n in names)

    def used(changes):
        put(tmp_path, {"Inbox": inbox, "Inbox.msf": INDEX + changes})
        text = convert(tmp_path / "Inbox", MAILBOX).parts[""].read_text()
        return [name for name in names if f"No {name}" in text]

    assert used("") == ["2"]
    assert used("@$${2{@[1:^80(^BE=0)][2:^80(^BE^84)]@$$}2}@") == ["1$a"]
    with pytest.raises(Unreadable, match="choose Compact"):
        used("[1:^9F(^A4=4d2)]")
    assert used("[1:^9F(^A4=4d2)][1:^9F(^A4=0)]") == ["2"]
