"""Recognises discarded mail, which is spam, deleted or a draft, by its headers, its folder and Thunderbird's index."""

import csv
import re
import unicodedata
from collections.abc import Iterable
from email.message import Message
from pathlib import Path

from .output import Unreadable, read_whole

_TRASH = (
    "trash|bin|deleted|deleted items|deleted messages|deleted mail|recycle bin|papierkorb|gelöscht|"
    "gelöschte elemente|gelöschte objekte|corbeille|éléments supprimés|messages supprimés|papelera|"
    "elementos eliminados|eliminados|cestino|posta eliminata|lixeira|lixo|itens excluídos|itens eliminados|"
    "reciclagem|paperera|prullenbak|prullenmand|verwijderde items|papperskorg|papperskorgen|borttaget|"
    "borttagna objekt|papirkurv|papirkurven|slettet post|slettede elementer|roskakori|poistetut|kosz|"
    "elementy usunięte|koš|kôš|odstraněná pošta|kuka|törölt elemek|coș de gunoi|coş de gunoi|smetnjak|otpad|smeće|"
    "prügikast|šiukšliadėžė|miskaste|çöp kutusu|çöp|silinmiş öğeler|корзина|удаленные|удалённые|кошик|видалені|"
    "кошче|отпад|κάδος απορριμμάτων|κάδος|אשפה|المهملات|سلة المهملات|sampah|thùng rác|ถังขยะ|ट्रैश|ゴミ箱|ごみ箱|"
    "削除済みアイテム|已删除邮件|已删除|垃圾箱|垃圾桶|废纸篓|刪除的郵件|휴지통|지운 편지함"
)
_SPAM = (
    "spam|junk|junk mail|junk email|junk e-mail|junk-e-mail|bulk|bulk mail|spamverdacht|courrier indésirable|"
    "indésirables|pourriel|correo no deseado|no deseado|posta indesiderata|indesiderata|lixo eletrônico|"
    "correu brossa|ongewenste e-mail|ongewenst|skräppost|søppelpost|uønsket post|uønsket mail|roskaposti|"
    "wiadomości-śmieci|nevyžádaná pošta|levélszemét|neželjena pošta|rämpspost|šlamštas|istenmeyen|gereksiz|спам|"
    "нежелательная почта|ανεπιθύμητα|ספאם|דואר זבל|الرسائل غير المرغوب فيها|thư rác|จดหมายขยะ|สแปม|स्पैम|迷惑メール|"
    "垃圾邮件|垃圾郵件|스팸|스팸함|스팸편지함|정크 메일"
)
_DRAFTS = (
    "draft|drafts|entwurf|entwürfe|brouillon|brouillons|borrador|borradores|bozza|bozze|rascunho|rascunhos|"
    "esborranys|concept|concepten|utkast|kladde|kladder|luonnos|luonnokset|wersje robocze|wersja robocza|"
    "kopie robocze|robocze|koncept|koncepty|piszkozat|piszkozatok|ciorne|mesaje nefinalizate|osnutki|skice|"
    "mustandid|juodraščiai|melnraksti|taslak|taslaklar|черновик|черновики|чернетка|чернетки|чернови|πρόχειρα|טיוטות|"
    "المسودات|مسودات|draf|thư nháp|ร่างจดหมาย|ड्राफ़्ट|下書き|草稿|草稿箱|임시보관함|임시 보관함"
)
_DISCARDED = frozenset(f"{_TRASH}|{_SPAM}|{_DRAFTS}".casefold().split("|"))
"""No such list is complete, so the labels and mailboxes that are used are reported too."""
_JUNK_KEYWORD = re.compile(r"(.*[\s,])?\$?junk\b", re.I)
_FLAGS = {
    "X-Mozilla-Status": re.compile(r"[0-9a-f]{3}[89a-f]$", re.I),  # Deleted, until the folder is compacted.
    "X-Mozilla-Status2": re.compile(r"[0-9a-f]{2}[2367abef][0-9a-f]{5}$", re.I),  # Deleted on the IMAP server.
    "X-Mozilla-Draft-Info": re.compile("."),
    "X-Status": re.compile(".*[DT]"),  # Deleted or a draft, in mutt and Dovecot.
    "X-Unsent": re.compile("1"),  # A draft of Outlook.
    "X-Uniform-Type-Identifier": re.compile(r"com\.apple\.mail-draft"),
    "X-IMAP": re.compile(r"\d+ \d+"),  # The message in which a server keeps its own data.
    "X-Mozilla-Keys": _JUNK_KEYWORD,
    "X-Keywords": _JUNK_KEYWORD,
}
_VERDICTS = re.compile(
    r"(?im)^(?:x-[\w-]*spam(?:-?flag|-status|med)?: (?:yes|true)\b|x-bogosity: (?:spam|yes)|x-dspam-result: spam"
    r"|x-ms-exchange-organization-scl: [5-9]|x-forefront-antispam-report: .*\bSFV:(?:SPM|SKS|SKB|BLK)"
    r"|x-microsoft-antispam-mailbox-delivery: .*\bdest:J|x-rspamd-action: (?:add header|rewrite subject|reject)"
    r"|x-yahoofilteredbulk:|x-apple-movetofolder: junk|x-(?:gmx|webde)-antispam: [1-9]"
    r"|subject: (?:\*+ ?spam ?\*+|\[spam\]|\{spam\??\}))"
)
"""The headers with which a filter calls a message spam."""
_MORK = re.compile(
    r"(?P<columns><\(a=c\)>)|(?P<end>>)|\[\s*-?(?P<row>[0-9A-F]+)"
    r"|\((?P<key>\^?\w+)\s*(?P<sign>[=^])(?P<value>(?:[^\\)]|\\.)*+)\)",
    re.DOTALL,
)
"""In Thunderbird's index, ``(8A=x)`` defines a column or a value, and ``(^8A=x)`` or ``(^8A^9B)`` is a cell."""
MIN_JUNK_SCORE = 50


def is_discarded_folder(name: str) -> bool:
    """Return whether a label or a path, such as "[Gmail]/Papierkorb" or "INBOX.Trash.mbox", is for discarded mail."""
    name = unicodedata.normalize("NFC", name).replace("İ", "i").casefold()  # macOS stores names decomposed.
    parts = re.split(r"[/.\\]|\[[\w ]+\]", name)
    # A second account or download adds a number, as in "Trash-1" and "Trash (2)".
    return any(re.sub(r"[ (-]+\d+\)?$", "", part.replace("_", " ").strip(" -")) in _DISCARDED for part in parts)


def labels_in(header: str) -> list[str]:
    """Return the labels in the decoded header ``X-Gmail-Labels``."""
    return [label.strip() for label in next(csv.reader([header], skipinitialspace=True)) if label.strip()]


def is_discarded(message: Message, labels: Iterable[str]) -> bool:
    """Return whether a message with these labels is spam, deleted or a draft."""
    is_flagged = any(flag.match(str(message.get(name, "")).strip()) for name, flag in _FLAGS.items())
    headers = "\n".join(f"{name}: {' '.join(str(value).split())}" for name, value in message.items())
    is_rescued = re.search(r"(?im)^x-(mozilla-keys|keywords): .*\bno[nt]junk", headers)  # By its owner.
    is_spam = _VERDICTS.search(headers) is not None and not is_rescued
    return is_flagged or is_spam or any(map(is_discarded_folder, labels))


def junk_in_index(index: Path) -> set[str]:
    """Return the ids of the messages that Thunderbird's index of a mailbox marks as junk. The index may be missing.

    Raises:
        Unreadable: The mailbox still holds deleted or moved mail. In that of an IMAP account, no header marks it.
    """
    rows = _rows_of(read_whole(index).decode("latin-1")) if index.is_file() else []
    if any(row.get("expungedBytes", "").strip("0") for row in rows):
        raise Unreadable(
            "it still holds deleted mail or junk; in Thunderbird, right-click the folder and choose Compact"
        )
    scores = {row.get("message-id", ""): row.get("junkscore", "") for row in rows}
    return {name for name, score in scores.items() if name and score.isdecimal() and int(score) >= MIN_JUNK_SCORE}


def _rows_of(index: str) -> list[dict[str, str]]:
    """Return the cells of each row in an index. Changes are appended to the file, so the last value counts."""
    columns: dict[str, str] = {}
    values: dict[str, str] = {}
    rows: dict[str, dict[str, str]] = {}
    defined = values
    row: dict[str, str] = {}
    for part in _MORK.finditer(index):
        if part["columns"] or part["end"]:
            defined = columns if part["columns"] else values
        elif part["row"]:
            row = rows.setdefault(part["row"], {})
        elif part["key"].startswith("^"):
            value = values.get(part["value"], "") if part["sign"] == "^" else _unescaped(part["value"])
            row[columns.get(part["key"][1:], "")] = value
        else:
            defined[part["key"]] = _unescaped(part["value"])
    return list(rows.values())


def _unescaped(value: str) -> str:
    escape = r"\\\r?\n|\\(.)|\$([0-9A-F]{2})"
    return re.sub(escape, lambda found: chr(int(found[2], 16)) if found[2] else found[1] or "", value)
