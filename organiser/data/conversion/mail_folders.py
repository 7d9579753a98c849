"""Recognises discarded mail, which is spam, deleted or a draft, by its headers and by the name of its folder."""

import csv
import re
import unicodedata
from collections.abc import Iterable
from email.message import Message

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
