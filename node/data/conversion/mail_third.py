"""The rules for mail of release 0.10.0 that later converters have replaced. Its runs have pinned their results."""

from __future__ import annotations

import re
from email.message import Message

from .office_xml import Element

ADDRESS = re.compile(r"(?:mailto:)?(?<![\w.+%=-])[\w.+%=-]{1,128}+@[\w-]{1,63}+(?:\.[\w-]{1,63})*\.[^\W\d_]{2,}")
HISTORY = re.compile(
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


def is_discarded(message: Message) -> bool:
    """Return whether a message is spam or deleted. Thunderbird and mutt keep deleted ones in the file for a while."""
    labels = {label.strip() for label in str(message.get("X-Gmail-Labels", "")).split(",")}
    is_expunged = re.fullmatch(r"(?i)[0-9a-f]{3}[89a-f]", str(message.get("X-Mozilla-Status", "")).strip()) is not None
    return bool(labels & {"Spam", "Trash"}) or is_expunged or "D" in str(message.get("X-Status", ""))


def stand_in(element: Element) -> str | None:
    """Return the line ``>`` for an element that repeats an earlier mail."""
    classes = set(element.get("class", "").split())
    if element.tag == "blockquote":
        return ">" if element.get("type") == "cite" or "gmail_quote" in classes else None
    return ">" if classes & {"yahoo_quoted", "protonmail_quote"} else None
