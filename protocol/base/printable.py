"""Defines printable text, and sanitises other text so that it cannot control a terminal or forge log lines.

:func:`is_printable` is consensus (docs/spec/records.md). ``str.isprintable`` cannot be, because it refuses every
character that is newer than the interpreter.
"""

import re
import unicodedata


def _character_class(ranges: str) -> str:
    """Return the inside of a regular expression's character class, for hexadecimal ranges such as ``0-1F AD``."""
    return "".join("-".join(f"\\U{end:0>8}" for end in span.split("-")) for span in ranges.split())


UNPRINTABLE = _character_class(
    """
    0000-001F 007F-00A0 00AD 0600-0605 061C 06DD 070F 0890-0891 08E2 1680 180E 2000-200F 2028-202F 205F-206F 3000
    D800-F8FF FDD0-FDEF FEFF FFF0-FFFB FFFE-FFFF 110BD 110CD 13430-1343F 1BCA0-1BCA3 1D173-1D17A E0000-E00FF
    E01F0-E0FFF F0000-10FFFF
    """
    + " ".join(f"{plane:X}FFFE-{plane:X}FFFF" for plane in range(1, 15))
)
"""A character class: the control, format, private and surrogate characters and the separators of Unicode 16 except the
space, the noncharacters, and the code points that are reserved for invisible characters. It never changes."""
AFTER_UNICODE_14 = _character_class(
    """
    088F 0897 0C5C 0CDC 0CF3 0ECE 1ACF-1ADD 1AE0-1AEB 1B4E-1B4F 1B7F 1C89-1C8A 20C1 2427-2429 2B96 2FFC-2FFF 31E4-31E5
    31EF A7CB-A7CF A7D2 A7D4 A7DA-A7DC A7F1 FBC3-FBD2 FD90-FD91 FDC8-FDCE 105C0-105F3 10940-10959 10D40-10D65
    10D69-10D85 10D8E-10D8F 10EC2-10EC7 10ED0-10ED8 10EFA-10EFF 1123F-11241 11380-11389 1138B 1138E 11390-113B5
    113B7-113C0 113C2 113C5 113C7-113CA 113CC-113D5 113D7-113D8 113E1-113E2 116D0-116E3 11B00-11B09 11B60-11B67
    11BC0-11BE1 11BF0-11BF9 11DB0-11DDB 11DE0-11DE9 11F00-11F10 11F12-11F3A 11F3E-11F5A 1342F 13440-13455 13460-143FA
    16100-16139 16D40-16D79 16EA0-16EB8 16EBB-16ED3 16FF2-16FF6 187F8-187FF 18CFF 18D09-18D1E 18D80-18DF2 1B132 1B155
    1CC00-1CCFC 1CD00-1CEB3 1CEBA-1CED0 1CEE0-1CEF0 1D2C0-1D2D3 1DF25-1DF2A 1E030-1E06D 1E08F 1E4D0-1E4F9 1E5D0-1E5FA
    1E5FF 1E6C0-1E6DE 1E6E0-1E6F5 1E6FE-1E6FF 1F6D8 1F6DC 1F774-1F77F 1F7D9 1F8B2-1F8BB 1F8C0-1F8C1 1F8D0-1F8D8
    1FA54-1FA57 1FA75-1FA77 1FA87-1FA8A 1FA8E-1FA8F 1FAAD-1FAAF 1FABB-1FABF 1FAC6 1FAC8 1FACD-1FACF 1FADA-1FADC 1FADF
    1FAE8-1FAEA 1FAEF 1FAF7-1FAF8 1FBCB-1FBEF 1FBFA 2B739-2B73F 2CEA2-2CEAD 2EBF0-2EE5D 31350-33479
    """
)
"""A character class: what this Python prints, and Unicode 14 lacks. It grows with each Python."""
_UNPRINTABLE = re.compile(f"[{UNPRINTABLE}]")
_AFTER_UNICODE_14 = re.compile(f"[{AFTER_UNICODE_14}]")
_JOINERS = "\u200c\u200d"
"""They shape emoji, Persian and Indic scripts."""
_BLACK_FLAG = "\U0001f3f4"
_TAGS = range(0xE0020, 0xE0080)
"""After a black flag, they spell the region whose flag it is, such as Scotland."""


def is_printable(text: str) -> bool:
    """Return whether ``text`` has no character of :data:`UNPRINTABLE`. The answer is the same on every Python."""
    return _UNPRINTABLE.search(text) is None


def is_too_new(character: str) -> bool:
    """Return whether a printable character is missing from Unicode 14, so that Pythons disagree about it."""
    if _AFTER_UNICODE_14.match(character):
        return True
    return is_printable(character) and not character.isprintable()


def harmless(text: str, keep: str = "\n\t") -> str:
    """Replace unprintable characters, such as control codes and bidirectional overrides, with U+FFFD.

    The characters in ``keep`` are left unchanged.
    """
    return _UNPRINTABLE.sub(lambda found: found[0] if found[0] in keep else "\ufffd", text)


def readable(text: str) -> str:
    """Like :func:`harmless`, for a document. It keeps all kinds of spaces and joined emoji. What is invisible or would
    control the terminal is written as an escape, so that it is not taken for damage."""
    shown: list[str] = []
    is_in_flag = False
    for character in text:
        if character == _BLACK_FLAG:
            is_in_flag = True
        elif ord(character) not in _TAGS:
            is_in_flag = False
        is_text = character in f"\n\t{_JOINERS}" or unicodedata.category(character) == "Zs"  # "Zs" are the spaces.
        if is_printable(character) or is_text or is_in_flag:
            shown.append(character)
        else:
            shown.append(ascii(character)[1:-1])
    return "".join(shown)


def printable(text: str, longest: int = 2000) -> str:
    """Return ``text`` as a single sanitised line of at most ``longest`` characters."""
    line = harmless(" ".join(repair_text(text).split()), keep="")
    return line if len(line) <= longest else line[: longest - 1] + "…"


def repair_text(text: str) -> str:
    """Return ``text`` as valid Unicode, decoding as UTF-8 the bytes that the locale could not decode.

    Python represents such bytes in arguments, paths and environment variables as lone surrogates, which cannot be
    encoded. Whatever is not valid UTF-8 either becomes a replacement character.
    """
    try:
        return text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")
    except UnicodeEncodeError:
        return text.encode("utf-8", "replace").decode()
