"""Reads the subject of a mail and what its sender wrote, without attachments, quoted history, addresses and links."""

import contextlib
import email
import io
import json
import re
from collections import Counter
from collections.abc import Iterator
from email.message import Message
from email.parser import BytesHeaderParser
from pathlib import Path

from atoll.node.data.formats.streams import HEAD, Source, open_bytes
from atoll.protocol.base.errors import DataError
from atoll.protocol.base.units import several

from .charsets import Decoder
from .mail_folders import is_discarded, junk_in_index, labels_in
from .mail_history import before_history, stand_in, without_quotes
from .output import MAX_UNPACKED, Output, Unreadable, check_size, text_output, unseen_text
from .page_text import PageReader

_SEPARATOR = re.compile(rb"From .{0,200}(?:\d\d:\d\d[^,]{0,20} \d{4}\b|\b[A-Z][a-z]{2}, .{0,20}\d{4} \d\d:\d\d)")
"""The line before each message of a mailbox. Not every program escapes the other lines that begin with "From"."""
_BARE_SEPARATOR = re.compile(rb"From (?:-|[^\s@]+@\S+|MAILER-DAEMON)? *\n[A-Za-z][\w-]{0,60}:")
"""A separator without a date, as Thunderbird writes it, and the header that must follow it."""
_HEADERS = re.compile(rb"(?m)^(?:[A-Za-z][\w-]{0,60}+:.*+\n(?:[ \t].*+\n)*+)++")
_START = re.compile(rb"(?:(?P<separator>From .*+\n)|\d++ *+\n)?(?P<headers>(?:[!-9;-~]++:.*+\n(?:[ \t].*+\n)*+)++)")
_OF_A_PROGRAM = frozenset({b"message-id", b"received", b"mime-version", b"content-type"})
"""Headers that nobody types into a note."""
_DISCARDED_IN_APPLE_MAIL = 1 << 1 | 1 << 6 | 1 << 24
"""The flags for deleted mail, a draft and junk."""
_UUENCODED = re.compile(r"(?m)^begin [0-7]{3,4} .++\n(?:[ -`]*+\n)*+end$")
_MAX_NESTING = 30
_MAX_SUBJECT = 2000
_MAX_LABELS = 20_000
_FORWARDED = re.compile(r"(?i)\[?(?:fwd?|wg|tr|rv|enc|vb|vl|pd|doorst|转发|轉寄|転送|전달) ?[:：]")
_REPLIED = re.compile(r"(?i)(?:re|aw|sv|antw) ?:")


def is_mail(head: bytes) -> bool:
    """Return whether a file that starts with ``head`` is a message or a mailbox, whatever its name."""
    found = _START.match(head.removeprefix(b"\xef\xbb\xbf").lstrip())
    names = _header_names(found["headers"]) if found else set()
    has_separator = bool(found and found["separator"])
    return b"from" in names and (has_separator or bool(names & _OF_A_PROGRAM))


def is_discarded_mail(path: Path) -> bool:
    """Return whether a file with one message is marked as spam, deleted or a draft."""
    with contextlib.suppress(Unreadable, DataError):  # Converting it reports the fault.
        return _MailReader().is_discarded(BytesHeaderParser().parsebytes(_single_message(path)[:HEAD]))
    return False


def _single_message(path: Path) -> bytes:
    with open_bytes(Source(path.name, path)) as file:
        content = file.read(MAX_UNPACKED + 1)
    check_size(len(content))
    length = re.match(rb"(\d{1,9}) *\n", content)
    if length is None:
        return content
    # Apple Mail writes the length before a message, and its flags after it.
    end = length.end() + int(length[1])
    flags = re.search(rb"<key>flags</key>\s*<integer>(\d{1,20})", content[end:])
    is_flagged = flags is not None and int(flags[1]) & _DISCARDED_IN_APPLE_MAIL
    return (b"X-Status: D\n" if is_flagged else b"") + content[length.end() : end]


def _header_names(headers: bytes) -> set[bytes]:
    return set(re.findall(rb"(?m)^[\w-]+", headers.lower()))


def convert_mail(path: Path) -> Output:
    """Return the text of an .eml file. Raises :class:`Unreadable`."""
    reader = _MailReader()
    message = _parsed(_single_message(path))
    if reader.is_discarded(message):
        raise Unreadable("it is marked as spam, deleted or a draft; to use it, copy its text into a .txt file")
    text = reader.text_of(message)
    output = text_output(text, reader.losses(), "attachments and quoted mail are not read, so save those as files")
    output.labels = reader.labels
    return output


def convert_mailbox(path: Path) -> Output:
    """Return a row of JSON for each message in an mbox file. Raises :class:`Unreadable`."""
    index = Path(f"{path}.msf").absolute()
    junk = junk_in_index(index)
    reader = _MailReader()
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
            if reader.is_discarded(message) or str(message.get("Message-ID", "")).strip("<> \t\n") in junk:
                reader.lost["discarded"] += 1
                continue
            text = reader.text_of(message)
        except Unreadable as error:
            faults.append(f"number {number} ({error})")
            continue
        reader.lost["empty"] += not text
        if text:
            rows.append(json.dumps({"text": text}, ensure_ascii=False) + "\n")
            size += len(text)
            check_size(size)
    losses = reader.losses()
    if faults:
        losses.append(f"left out {several(len(faults), 'message')} that cannot be read, such as {faults[0]}")
    if joined:
        losses.append(
            f"left out further mail within {several(len(joined), 'message')}, such as number {joined[0]}; unless it "
            'was forwarded, the "From " line before it is damaged, so export the mailbox again'
        )
    if not rows:
        raise Unreadable("; ".join(["it has no message with text", *losses]))
    return Output({"": rows}, losses, reader.labels, [index])


def _messages(path: Path) -> Iterator[bytes]:
    """Yield the messages of a mailbox, which may be larger than the memory."""
    message = bytearray()
    # Latin-1 keeps every byte, and the wrapper recognises every kind of line end.
    with open_bytes(Source(path.name, path)) as stream, io.TextIOWrapper(stream, "latin-1") as file:
        following = file.readline(MAX_UNPACKED).encode("latin-1")
        while line := following:
            following = file.readline(MAX_UNPACKED).encode("latin-1")
            start = line.removeprefix(b"\xef\xbb\xbf")
            is_bare = start.startswith(b"From") and _BARE_SEPARATOR.match(start + following)
            if not (is_bare or _SEPARATOR.match(start)):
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
        names = _header_names(block[0])
        if b"from" in names and names & _OF_A_PROGRAM:
            before = content[: block.start()].removesuffix(b"\n")
            return before.rfind(b"\n") + 1  # The line before them is what remains of the separator.
    return None


def _parsed(content: bytes) -> Message:
    if content.startswith((b"\xff\xfe", b"\xfe\xff")) or b"\0" in content[:4]:
        content = Decoder().text(content, None).encode()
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


class _MailReader:
    """Reads the messages of one file, and counts what is lost and the labels of what is used."""

    def __init__(self) -> None:
        self._decoder = Decoder()
        self.lost: Counter[str] = Counter()
        self.labels: Counter[str] = Counter()

    def is_discarded(self, message: Message) -> bool:
        return is_discarded(message, self._labels_of(message))

    def text_of(self, message: Message) -> str:
        """Return the subject and the body, or nothing if the sender wrote no body. Raises :class:`Unreadable`."""
        from .mail_masks import masked  # Compiling its patterns would delay every command that reads data.

        attachments = self.lost["attachment"]
        whole = self._body(message, self.lost, 0)
        subject = self._subject(message)
        is_forwarded = _FORWARDED.match(subject) is not None
        is_reply = is_forwarded or "In-Reply-To" in message or _REPLIED.match(subject) is not None
        own = before_history(whole, is_reply=is_reply)
        body = without_quotes(own)
        if not body:
            return ""
        if own != whole:
            self.lost["history"] += 1
        elif is_forwarded and attachments == self.lost["attachment"] and not re.search("(?m)^>", whole):
            raise Unreadable("it forwards a mail whose start is not marked; copy your own words into a .txt file")
        self.labels.update({"", *self._labels_of(message)})
        return masked(f"{subject}\n\n{body}").strip()

    def losses(self) -> list[str]:
        def messages(key: str) -> str:
            return several(self.lost[key], "message")

        losses = {
            "attachment": f"left out {several(self.lost['attachment'], 'attachment')}",
            "discarded": f"left out {messages('discarded')} in spam or trash, or among the drafts",
            "empty": f"left out {messages('empty')} without text of their own",
            "history": f"left out all below the head of an earlier mail in {messages('history')}",
        }
        counted = [loss for key, loss in losses.items() if self.lost[key]]
        return counted + unseen_text(self.lost["hidden"]) + self._decoder.losses()

    def _subject(self, message: Message) -> str:
        return self._decoder.header(message, "subject", _MAX_SUBJECT)

    def _labels_of(self, message: Message) -> list[str]:
        return labels_in(self._decoder.header(message, "x-gmail-labels", _MAX_LABELS))

    def _body(self, part: Message, lost: Counter[str], depth: int) -> str:
        if depth > _MAX_NESTING:
            raise _too_deep()
        kind = part.get_content_type()
        if kind == "multipart/encrypted" or kind.endswith("pkcs7-mime"):
            raise Unreadable("it is encrypted, or packed with S/MIME; save its text from your mail program")
        if part.get_content_maintype() == "multipart" and part.is_multipart():
            inner = [child for child in part.get_payload() if isinstance(child, Message)]
            if kind == "multipart/alternative":  # A mail program shows the last form that it can.
                return next(
                    filter(str.strip, (self._body(child, Counter(), depth + 1) for child in reversed(inner))), ""
                )
            return "\n".join(self._body(child, lost, depth + 1) for child in inner)
        is_attached = part.get_content_disposition() == "attachment" or (depth > 0 and part.get_filename())
        if is_attached or kind not in ("text/plain", "text/html"):
            lost["attachment"] += part.get_content_maintype() != "image" and not kind.endswith("signature")
            return ""
        text = self._decoder.part(part).replace("\r\n", "\n").replace("\r", "\n")
        if kind == "text/html":
            reader = PageReader(stand_in=stand_in)
            text = reader.read(text)
            self.lost["hidden"] += reader.hidden
            return text
        text, attached = _UUENCODED.subn("", text)
        lost["attachment"] += attached
        if str(part.get_param("format")).lower() == "flowed":
            return _unwrapped(text, "" if str(part.get_param("delsp")).lower() == "yes" else " ")
        return text


def _unwrapped(text: str, space: str) -> str:
    """Join the lines of ``format=flowed`` (RFC 3676), in which a space at its end says that a line goes on."""
    lines = text.split("\n")
    pieces = []
    for line, following in zip(lines, [*lines[1:], ""], strict=True):
        goes_on = line.endswith(" ") and line != "-- " and not line.startswith(">") and not following.startswith(">")
        line = line.removeprefix(" ")
        pieces.append(line[:-1] + space if goes_on and following else line + "\n")
    return "".join(pieces)
