"""Reads the subject of a mail and what its sender wrote, without attachments, quoted history and addresses."""

from __future__ import annotations

import email
import email.policy
import json
import re
from collections import Counter
from collections.abc import Iterator
from email.message import Message
from pathlib import Path

from atoll.protocol.base.units import several

from ..secret_files import MASK, without_tokens
from .charsets import decoded, stated_in_page
from .office_xml import Element
from .output import MAX_UNPACKED, VERSION, Output, Unreadable, check_size, read_whole, text_output
from .page_text import PageReader

ADDRESS = "[address]"
_ADDRESS = re.compile(r"(?:mailto:)?(?<![\w.+%=-])[\w.+%=-]{1,128}+@[\w-]{1,63}+(?:\.[\w-]{1,63})*\.[^\W\d_]{2,}")
_SEPARATOR = re.compile(rb"From .{0,200}(?:\d\d:\d\d[^,]{0,20} \d{4}\b|\b[A-Z][a-z]{2}, .{0,20}\d{4} \d\d:\d\d)")
"""The line before each message of a mailbox. Not every program escapes the other lines that begin with "From"."""
_HEADERS = re.compile(rb"(?m)^(?:[A-Za-z][\w-]{0,60}+:.*+\n(?:[ \t].*+\n)*+)++")
_UUENCODED = re.compile(r"(?m)^begin [0-7]{3,4} .++\n(?:[ -`]*+\n)*+end$")
_MAX_NESTING = 30
_MAX_SUBJECT = 2000
_QUOTE_CLASSES = {"yahoo_quoted", "protonmail_quote"}
_WROTE = re.compile(
    r"(?i)\b(wrote|writes|schrieb|a écrit|escribió|escreveu|ha scritto|schreef|skrev|napisał|kirjoitti|пишет|написал)"
    r"|写道|@|\d:\d\d"
)
_HISTORY = re.compile(
    r"(?im)^[ \t]*(?:"
    r"-{2,20} ?(?:original|forwarded|ursprüngliche|weitergeleitete|message (?:d'origine|transféré)|mensaje "
    r"(?:original|reenviado)|messaggio (?:originale|inoltrato)|oorspronkelijk|mensagem original)[^\n]{0,80}--"
    r"|begin forwarded message:"
    r"|(?:(?:--- )?on (?=[^\n]{0,100}\d(?:\d{3}|[:/]\d))|(?:am|le|el|il|op|em) (?=[^\n]{0,100}\d:\d\d))"
    r"(?:[^\n]{0,200}+\n(?!(?:on|am|le|el|il|op|em) ))?[^\n]{0,200}"
    r"\b(?:wrote|a écrit|escribió|escreveu|ha scritto|(?:schrieb|schreef) [^\n]{0,150}) ?: *+$(?!\s*>)"
    r"|(?:date:[^\n]*+\n)?subject:[^\n]*+\n(?:(?:date|to|cc):[^\n]*+\n){0,3}from:"
    r"|from:[^\n]*+\n(?:(?!subject:)(?:to:|cc:|date:|[^\n@]*+@)[^\n]*+\n){3,30}+subject:"
    r"|\*?(?:from|von|de|da|van|från|fra|od|от|发件人|差出人) ?[:：][^\n]*\n(?:[^\n]*\n){0,2}?[ \t]*"
    r"\*?(?:sent|gesendet|envoyé|enviad[oa](?: el| em)?|inviato|verzonden|skickat|sendt|wysłano|отправлено|发送时间"
    r"|送信日時|subject|betreff|objet|asunto|date(?= ?:(?:[^\n]*\n){1,4}?[ \t]*\*?(?:subject|objet) ?:)) ?[:：]"
    r")"
)
"""Where an earlier mail begins that is not marked line by line."""


def convert_mail(path: Path, version: int = VERSION) -> Output:
    """Return the text of an .eml file. Raises :class:`Unreadable`."""
    lost: Counter[str] = Counter()
    text = _text_of(_parsed(read_whole(path)), lost)
    return text_output(text, _losses(lost), "attachments and quoted mail are not read, so save those as files")


def convert_mailbox(path: Path, version: int = VERSION) -> Output:
    """Return a row of JSON for each message in an mbox file. Raises :class:`Unreadable`."""
    lost: Counter[str] = Counter()
    rows = []
    size = 0
    faults = []
    joined = []
    for number, content in enumerate(_messages(path), 1):
        try:
            message = _parsed(content)
            start = _start_of_another(content, message)
            if start is not None:
                joined.append(number)
                message = _parsed(content[:start])
            text = "" if _is_discarded(message) else _text_of(message, lost)
        except Unreadable as error:
            faults.append(f"number {number} ({error})")
            continue
        text, tokens = without_tokens(text)
        lost.update(token=tokens, empty=not text)
        if text:
            rows.append(json.dumps({"text": text}, ensure_ascii=False) + "\n")
            size += len(text)
            check_size(size)
    losses = _losses(lost)
    if faults:
        losses.append(f"left out {several(len(faults), 'message')} that cannot be read, such as {faults[0]}")
    if joined:
        losses.append(
            f"left out further mail within {several(len(joined), 'message')}, such as number {joined[0]}; unless it "
            'was forwarded, the "From " line before it is damaged, so export the mailbox again'
        )
    if not rows:
        raise Unreadable("; ".join(["it has no message with text", *losses]))
    return Output({"": rows}, losses)


def _is_discarded(message: Message) -> bool:
    """Return whether a message is spam or deleted. Thunderbird and mutt keep deleted ones in the file for a while."""
    labels = {label.strip() for label in str(message.get("X-Gmail-Labels", "")).split(",")}
    is_expunged = re.fullmatch(r"(?i)[0-9a-f]{3}[89a-f]", str(message.get("X-Mozilla-Status", "")).strip()) is not None
    return bool(labels & {"Spam", "Trash"}) or is_expunged or "D" in str(message.get("X-Status", ""))


def _losses(lost: Counter[str]) -> list[str]:
    losses = []
    if lost["attachment"]:
        losses.append(f"left out {several(lost['attachment'], 'attachment')}")
    if lost["empty"]:
        losses.append(f"left out {several(lost['empty'], 'message')} in spam or trash, or without text of their own")
    if lost["token"]:
        losses.append(f"{MASK} stands for {several(lost['token'], 'access token')}")
    return losses


def _messages(path: Path) -> Iterator[bytes]:
    """Yield the messages of a mailbox, which may be larger than the memory."""
    message = bytearray()
    with path.open(encoding="latin-1") as file:  # It keeps every byte, and recognises every kind of line end.
        while line := file.readline(MAX_UNPACKED).encode("latin-1"):
            if not _SEPARATOR.match(line.removeprefix(b"\xef\xbb\xbf")):
                message += line[1:] if line.startswith(b">") and line.lstrip(b">").startswith(b"From ") else line
                check_size(len(message))
                continue
            if message.strip():
                yield bytes(message)
            message.clear()
    if message.strip():
        yield bytes(message)


def _start_of_another(content: bytes, message: Message) -> int | None:
    """Return where the headers of another mail follow a message. Those of an attached mail do not count."""
    if message.get_content_maintype() == "message":
        return None
    boundary = (message.get_boundary() or "").encode(errors="replace")
    end = content.find(b"\n--" + boundary + b"--" if boundary else b"\n\n")
    for block in _HEADERS.finditer(content, end) if end >= 0 else ():
        names = set(re.findall(rb"(?m)^[\w-]+", block[0].lower()))
        is_of_a_program = bool(names & {b"message-id", b"received", b"mime-version", b"content-type"})
        if b"from" in names and is_of_a_program:
            before = content[: block.start()].removesuffix(b"\n")
            return before.rfind(b"\n") + 1  # The line before them is what remains of the separator.
    return None


def _parsed(content: bytes) -> Message:
    if content.startswith((b"\xff\xfe", b"\xfe\xff")) or b"\0" in content[:4]:
        content = decoded(content, None).encode()
    try:
        message = email.message_from_bytes(content.removeprefix(b"\xef\xbb\xbf").lstrip())
    except RecursionError:
        raise _too_deep() from None
    if not any(name in message for name in ("From", "Subject", "Content-Type", "Date", "To")):
        raise Unreadable("it has no headers of a mail; save it again, or as a .txt file")
    if any(type(defect).__name__.startswith(("StartBoundary", "NoBoundary")) for defect in message.defects):
        raise Unreadable("it is damaged, and its parts cannot be told apart; save it again")
    return message


def _too_deep() -> Unreadable:
    return Unreadable(f"its parts are nested more than {_MAX_NESTING} deep; copy its text into a .txt file")


def _text_of(message: Message, lost: Counter[str]) -> str:
    """Return the subject and the body, or nothing if the sender wrote no body."""
    body = _without_history(_body(message, lost, 0))
    return _ADDRESS.sub(ADDRESS, f"{_subject(message)}\n\n{body}").strip() if body else ""


def _subject(message: Message) -> str:
    stored = next((value for name, value in message.raw_items() if name.lower() == "subject"), "")
    charset = next(filter(None, message.get_charsets()), None)
    text = decoded(stored[:_MAX_SUBJECT].encode(errors="surrogateescape"), charset)
    return " ".join(str(email.policy.default.header_factory("subject", " ".join(text.split()))).split())


def _body(part: Message, lost: Counter[str], depth: int) -> str:
    if depth > _MAX_NESTING:
        raise _too_deep()
    kind = part.get_content_type()
    if kind == "multipart/encrypted" or kind.endswith("pkcs7-mime"):
        raise Unreadable("it is encrypted, or packed with S/MIME; save its text from your mail program")
    if part.get_content_maintype() == "multipart" and part.is_multipart():
        inner = [child for child in part.get_payload() if isinstance(child, Message)]
        if kind == "multipart/alternative":  # A mail program shows the last form that it can.
            return next(filter(str.strip, (_body(child, Counter(), depth + 1) for child in reversed(inner))), "")
        return "\n".join(_body(child, lost, depth + 1) for child in inner)
    is_attached = part.get_content_disposition() == "attachment" or (depth > 0 and part.get_filename())
    if is_attached or kind not in ("text/plain", "text/html"):
        lost["attachment"] += part.get_content_maintype() != "image" and not kind.endswith("signature")
        return ""
    text = text_of_part(part).replace("\r\n", "\n").replace("\r", "\n")
    if kind == "text/html":
        return PageReader(is_quote=_is_quote).read(text)
    text, attached = _UUENCODED.subn("", text)
    lost["attachment"] += attached
    if str(part.get_param("format")).lower() == "flowed":
        return _unwrapped(text, "" if str(part.get_param("delsp")).lower() == "yes" else " ")
    return text


def text_of_part(part: Message) -> str:
    """Return the decoded content of a part of a mail or an MHTML file. Raises :class:`Unreadable`."""
    content = part.get_payload(decode=True)
    if not isinstance(content, bytes):
        return ""
    return decoded(content, part.get_content_charset() or stated_in_page(content))


def _unwrapped(text: str, space: str) -> str:
    """Join the lines of ``format=flowed`` (RFC 3676), in which a space at its end says that a line goes on."""
    lines = text.split("\n")
    pieces = []
    for line, following in zip(lines, [*lines[1:], ""], strict=True):
        goes_on = line.endswith(" ") and line != "-- " and not line.startswith(">") and not following.startswith(">")
        line = line.removeprefix(" ")
        pieces.append(line[:-1] + space if goes_on and following else line + "\n")
    return "".join(pieces)


def _is_quote(element: Element) -> bool:
    classes = set(element.get("class", "").split())
    if element.tag == "blockquote":
        return element.get("type") == "cite" or "gmail_quote" in classes
    return bool(classes & _QUOTE_CLASSES)


def _without_history(text: str) -> str:
    """Remove quoted lines with the line that introduces them, and all after the head of an earlier mail."""
    lines = _HISTORY.split(text, maxsplit=1)[0].split("\n")
    kept: list[str] = []
    was_quoted = False
    for line in lines:
        is_comparison = not was_quoted and re.match(r">=? ?[-$€£]?\d", line) and not _is_introduction(kept)
        is_indented = line.lstrip().startswith(">") and (was_quoted or _is_introduction(kept))
        is_quoted = (line.startswith(">") or is_indented) and not is_comparison
        if is_quoted and not was_quoted and _is_introduction(kept):
            _drop_introduction(kept)
        if not is_quoted and (line.strip() or (kept and kept[-1])):
            kept.append(line.rstrip())
        was_quoted = is_quoted
    return "\n".join(kept).rstrip("\n_- ").lstrip("\n")


def _is_introduction(lines: list[str]) -> bool:
    last = next(filter(None, reversed(lines)), "")
    return last.endswith((":", "：")) and bool(_WROTE.search(last))


def _drop_introduction(lines: list[str]) -> None:
    if not lines[-1]:
        lines.pop()
    opening = re.compile(r"(On|Am|Le|El|Il|Op|Em) .*\d")
    has_own_address_line = len(lines) > 1 and lines[-2].startswith("<")
    wrapped = lines[-3:] if has_own_address_line else lines[-2:]
    count = next((count for count, line in enumerate(reversed(wrapped), 1) if opening.match(line)), 1)
    del lines[-count:]
