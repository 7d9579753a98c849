"""Replaces the mail addresses and links in a message. A link may open an account or a private document.

Every link is replaced, because a token in a path cannot be told from the name of a page.
"""

import re

ADDRESS = "[address]"
LINK = "[link]"

_UNSPACED = (
    r"\u0e00-\u0fff\u1000-\u109f\u1100-\u11ff\u1780-\u17ff\u2e80-\u9fff\uac00-\ud7af\uf900-\ufaff\uff00-\uffef"
    r"\U00020000-\U0003ffff"
)
"""The scripts in which the next word follows an address without a space, such as Thai, Japanese and Chinese."""
_LETTER = rf"[^\W{_UNSPACED}]"
_UNSPACED_LETTER = rf"(?:(?=\w)[{_UNSPACED}])"
_OF_A_NAME = rf"(?:{_LETTER}|[.+=-]|%(?!40|2540)|['’](?<=\w.)(?=\w))"
_NAME = rf"(?<!{_LETTER})(?<![.+=%-])(?<!{_LETTER}['’])(?:mailto:)?{_OF_A_NAME}{{1,128}}+"
_LABEL = rf"(?:{_LETTER}|-){{1,63}}+"
_DOT = r"(?:\.|%2[eE]| ?[\[({<](?i:dot|punkt|point|punto|\.)[\])}>] ?| (?:dot|DOT) )"
_DOMAIN = rf"{_LABEL}(?:{_DOT}{_LABEL}){{0,10}}{_DOT}[^\W\d_{_UNSPACED}]{{2,}}"
_AT = r"(?:[@＠]|%40|%2540|&#0?64;|&#x40;| ?[\[({<](?i:at|ät|@|arroba)[\])}>] ?)"
_ADDRESS = re.compile(
    rf"{_NAME}{_AT}{_DOMAIN}"
    rf"|{_NAME} (?:@|AT) {_DOMAIN}"
    rf"|{_NAME} at {_LABEL}(?: dot {_LABEL}){{1,5}}"
    rf"|(?<![\w.+-])[A-Za-z0-9.+-]{{1,64}}+_at_{_DOMAIN}"
    # Nothing shows where a name or a domain in such a script ends, so only a few letters are taken.
    rf"|(?:{_NAME}|{_UNSPACED_LETTER}{{1,4}})@"
    rf"(?:{_DOMAIN}|{_UNSPACED_LETTER}{{1,20}}\."
    r"(?:[a-z.]*[a-z]|中国|中國|公司|网络|香港|台灣|台湾|日本|한국|ไทย))"
)
_TOP_LEVEL = r"(?:com|org|net|edu|gov|mil|int|info|biz|name|dev|app|example|(?!js|ts|py|md|sh|rb|cs|am|pm|kg)[a-z]{2})"
"""The ends of domains that are no usual units or suffixes of files."""
_HOST = rf"(?:[A-Za-z0-9-]{{1,63}}+\.){{1,10}}(?:{_TOP_LEVEL}|COM|ORG|NET|EDU)"
_SPELLED = re.compile(rf"(?P<name>{_NAME})(?P<at>\sat\s){_HOST}(?![A-Za-z0-9(/-]|\.[a-z])")

_OF_A_LINK = rf"""(?:[^\s<>"“”«»{_UNSPACED}]|{_UNSPACED_LETTER}{{1,100}}+(?=[/?&=#]))"""
_START = r"(?:(?<![a-z])[a-z][a-z0-9+]{1,15}://|(?<![a-z0-9@.])www\.)"
_CODE = r"(?:[\d=]|(?-i:[A-Za-z][A-Z])|-[a-z]{1,20}+-)"
_LINK = re.compile(
    rf"(?<=<){_START}[^\s<>]{{1,2000}}+(?:\n[^\s<>]{{1,2000}}+){{1,30}}(?=>)"
    # A program that wraps lines breaks a long link, and its rest then fills lines of its own.
    rf"|{_START}[!-~]{{50,2000}}+(?:\n(?!{_START})(?=[!-~]*[\d=&%])[\w%&=?/+.~#-]{{6,}}+$)+"
    rf"|{_START}{_OF_A_LINK}++"
    # Without a scheme, only a query or a code such as x7, AbCd or abc-defg-hij shows that a path may be personal.
    rf"|(?<![a-z0-9@./-])(?-i:{_HOST})(?::\d+)?(?=[/?][!-~]{{0,200}}?{_CODE})[/?]{_OF_A_LINK}++",
    re.I | re.M,
)


def masked(text: str) -> str:
    """Return the text with :data:`LINK` for each link and :data:`ADDRESS` for each mail address."""
    return _SPELLED.sub(_spelled_address, _ADDRESS.sub(ADDRESS, _LINK.sub(_link, text)))


def _link(link: re.Match[str]) -> str:
    """Keep the punctuation of the sentence that ends with a link."""
    return LINK + link[0][len(link[0].rstrip(".,;:!?)]'*")) :]


def _spelled_address(address: re.Match[str]) -> str:
    """Keep a plain word before "at", because "jo at example.org" cannot be told from "look at example.org"."""
    return address["name"] + address["at"] + ADDRESS if address["name"].isalpha() else ADDRESS
