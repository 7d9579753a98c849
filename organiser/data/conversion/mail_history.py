"""Finds the earlier mail that a message quotes or forwards, by the forms that mail programs use in every language."""

import re

from .office_xml import Element

_WROTE = re.compile(
    r"(?i)\b(wrote|writes|schrieb|a écrit|escribió|escreveu|ha scritto|schreef|skrev|napisał|kirjoitti|пишет|написал)"
    r"|写道|@|\d:\d\d"
)
_BEGINS = "-----Original Message-----"
_MAX_LINE = 400
"""So many characters of a line are looked at."""
_MAX_FIELDS = 40
_FROM = (
    "from|von|de|de la|da|van|från|fra|frá|od|от|від|від кого|от кого|lähettäjä|feladó|kimden|gönderen|nadawca|šalje"
    "|saatja|nuo|expéditeur|absender|mittente|afzender|από|מאת|من|dari|từ|จาก|发件人|寄件者|寄件人|差出人|送信元|送信者"
    "|보낸 ?사람"
)
_SENT_OR_SUBJECT = (
    "sent|gesendet|envoyé|enviad[oa](?: el| em)?|inviato|verzonden|skickat|sendt|wysłano|отправлено|odesláno|lähetetty"
    "|发送时间|送信日時|보낸 ?날짜|subject|betreff|objet|sujet|asunto|assunto|oggetto|onderwerp|ämne|emne|aihe"
    "|temat|тема|předmět|predmet|tárgy|konu|subiect|naslov|teema|θέμα|נושא|الموضوع|主题|主旨|件名|제목"
)
_FIELD = re.compile(r"\*?([^\W\d_][^:：\d@*]{0,25}?)\s?\*?[:：](?!//)(.*)")
_NAMES_SENDER = re.compile(_FROM, re.I)
_NAMES_MAIL = re.compile(_SENT_OR_SUBJECT, re.I)
_ADDRESS = re.compile(r"\w@[\w-]++\.\w")
_TIME = re.compile(r"\d:\d\d|\d{4},? (?:\w{1,4}\.? )?\d\d?\.\d\d")
_DATE = re.compile(r"\b(?:19|20)\d\d(?!\d)|\d[/.-]\d\d?[/.-]\d\d")
_START_OF_A_SPAN = re.compile(r"\s*\d[^@]*$")
"""The value in "From: 9:00" or "From: 3 May"."""
_RULE = re.compile(r"-{3,}+ ?[^-].{0,80}?---|_{8,}$|-{8,}$")
_TITLE = re.compile(
    r"(?i)-{2,20} ?(?:original[ -]?(?:message|e?-?mail|nachricht|appointment)|forwarded|ursprüngliche nachricht"
    r"|weitergeleitete|message (?:d'origine|original|transféré)|mensaje (?:original|reenviado)|mensagem original"
    r"|messaggio (?:originale|inoltrato)|oorspronkelijk bericht|original ?-|原始邮件|元のメッセージ).{0,80}-"
    r"|begin forwarded message:"
)
_OPENING = re.compile(r"(?i)(?:--- )?(?:on|am|le|el|il|op|em) .*\d")
_WRITER = re.compile(
    r".*\d(?: ?[AaPp]\.?[Mm]\.?)?,? (?P<before>\S.*) (?:wrote|a écrit|escribió|escreveu|ha scritto)\s?:$"
    r"|.* (?:schrieb|schreef) (?P<after>\S.*):$"
)
_DESCRIPTION = re.compile(
    r"(?:the|an?|my|our|your|his|her|their|he|she|they|we|I|der|die|das|eine?|mir|uns|meine?|unsere?|er|sie|ich|le|la"
    r"|notre|mon|ma|el|mi|nuestr[oa]|il|de|het|mijn|onze|o)(?: |$)|l'"
)
"""A program writes a name, as in "10:00, Bob wrote:". A person writes "the surveyor wrote:"."""
_REPLY_IDS = re.compile(
    r"(?:x_)*(?:divRplyFwdMsg|mail-editor-reference-message-container|OLK_SRC_BODY_SECTION|stopSpelling|zwchr)"
)
"""What Outlook and Zimbra call the element with which the earlier mail begins."""
_OUTLOOK_RULE = re.compile(r"(?i)border-top:\s*solid #(?:E1E1E1|B5C4DF) 1(?:\.0)?pt")
_QUOTE_CLASSES = {"yahoo_quoted", "protonmail_quote"}


def stand_in(element: Element) -> str | None:
    """Return the line that marks an earlier mail in plain text, if an element marks one in HTML."""
    classes = set(element.get("class", "").split())
    if element.tag == "blockquote" and (element.get("type") == "cite" or "gmail_quote" in classes):
        return ">"
    if classes & _QUOTE_CLASSES:
        return ">"
    if "gmail_quote" in classes and _has_class(element, "*", "gmail_attr") and element.find("blockquote") is None:
        return _BEGINS
    # The writer's own words are often inside Thunderbird's container, above the table of headers.
    if "moz-forward-container" in classes and not _has_class(element, ".//table", "moz-email-headers-table"):
        return _BEGINS
    if "moz-email-headers-table" in classes or _REPLY_IDS.fullmatch(element.get("id", "")):
        return _BEGINS
    if _OUTLOOK_RULE.search(element.get("style", "")) and _FIELD.match("".join(element.itertext()).strip()):
        return _BEGINS
    return None


def _has_class(element: Element, path: str, name: str) -> bool:
    return any(name in inner.get("class", "").split() for inner in element.iterfind(path))


def before_history(text: str, *, is_reply: bool) -> str:
    """Return the text above the head of an earlier mail whose lines are not marked with ``>``."""
    lines = text.split("\n")
    numbers = [number for number, line in enumerate(lines) if line.strip()]
    filled = [lines[number].strip("\ufeff \t\xa0")[:_MAX_LINE] for number in numbers]
    for at in range(len(filled)):
        following = filled[at : at + _MAX_FIELDS]
        if _is_title(following) or _is_header_block(following) or _is_attribution(following, is_reply):
            start = at - 1 if at and _RULE.fullmatch(filled[at - 1].rstrip("-") + "---") else at
            return "\n".join(lines[: numbers[start]])
    return text


def _is_title(lines: list[str]) -> bool:
    """Return whether the first line is like "--- Forwarded message ---". In any language, headers follow it."""
    if _TITLE.match(lines[0]):
        return True
    rule = _RULE.match(lines[0])
    if rule is None:
        return False
    rest = lines[0][rule.end() :].strip("- ")
    if rest:  # Yahoo writes all headers on the same line.
        return bool(_FIELD.match(rest) and _ADDRESS.search(rest) and _TIME.search(rest))
    has_words = bool(rule[0].strip("-_"))
    values = [value for _, value in _fields(lines[1:])]
    return has_words and len(values) >= 4 and _count(_ADDRESS, values) > 0 and _count(_TIME, values) > 0


def _fields(lines: list[str]) -> list[tuple[str, str]]:
    """Return the names and values of the lines such as "To: Ann" at the start."""
    fields: list[tuple[str, str]] = []
    may_wrap = False
    for line in lines:
        if field := _FIELD.match(line):
            fields.append((field[1], field[2]))
        elif fields and (may_wrap or "@" in line):
            fields[-1] = (fields[-1][0], f"{fields[-1][1]} {line}")
        else:
            break
        may_wrap = field is not None
    return fields


def _count(pattern: re.Pattern[str], values: list[str]) -> int:
    return sum(pattern.search(value) is not None for value in values)


def _is_header_block(lines: list[str]) -> bool:
    """Return whether the lines begin with a mail's headers, and not with a list such as "From: Dover, Date: 3 May"."""
    fields = _fields(lines)
    if len(fields) < 2:
        return False
    names, values = [name for name, _ in fields], [value for _, value in fields]
    senders = [
        value for name, value in fields[:4] if _NAMES_SENDER.fullmatch(name) and not _START_OF_A_SPAN.match(value)
    ]
    has_mail_field = any(map(_NAMES_MAIL.fullmatch, names))
    is_first_known = _NAMES_SENDER.fullmatch(names[0]) or _NAMES_MAIL.fullmatch(names[0]) or names[0].lower() == "date"
    if senders and is_first_known:
        return has_mail_field or (_count(_ADDRESS, senders) > 0 and _count(_DATE, values) + _count(_TIME, values) > 0)
    # In another language, the sender comes first, and the time and a recipient follow.
    has_sender = re.search(r"@[\w.-]+[>\]]", values[0]) is not None
    return has_sender and len(fields) >= 4 and _count(_TIME, values[1:3]) > 0 and _count(_DATE, values[1:3]) > 0


def _is_attribution(lines: list[str], is_reply: bool) -> bool:
    """Return whether a program has written the first lines, as in "On 3 May 2024 at 10:00, Bob wrote:"."""
    is_wrapped = len(lines) > 1 and not lines[0].endswith(":") and _OPENING.match(lines[0]) is not None
    count = 2 if is_wrapped and not _OPENING.match(lines[1]) else 1
    line = " ".join(lines[:count])
    is_quote_marked = len(lines) > count and lines[count].startswith(">")
    if not line.endswith((":", "：")) or line.startswith(">") or is_quote_marked:
        return False
    has_time, has_date = _TIME.search(line) is not None, _DATE.search(line) is not None
    has_sender = re.search(r"@[\w.-]+ ?[>)]", line) is not None
    if has_sender and has_time and has_date:
        return True
    if not _OPENING.match(line):
        return False
    has_address = _ADDRESS.search(line) is not None
    if has_address and (has_time or ">" in line):
        return (has_time or has_date) and _WROTE.search(re.sub(r"[@\d]", "", line)) is not None
    is_of_a_program = has_time or (has_date and (is_reply or has_address or line.startswith("---")))
    writer = _WRITER.match(line)
    return is_of_a_program and writer is not None and not _DESCRIPTION.match(writer["before"] or writer["after"])


def without_quotes(text: str) -> str:
    """Remove the lines that begin with ``>``, and the line that introduces them."""
    kept: list[str] = []
    was_quoted = False
    for line in text.split("\n"):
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
