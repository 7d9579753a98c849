"""Recognises keys, tokens and files of passwords. A run shares its rows, and a model can repeat what it has seen."""

import re
import struct
from pathlib import Path

from atoll.node.data.formats.documents import format_of
from atoll.node.data.formats.rows import TITLE_ROWS
from atoll.node.data.formats.streams import HEAD, Source, head_as_text, head_of, plain_name

from .decoding import is_binary

MASK = "[secret]"
LONGEST_SECRET = 1 << 14
"""More characters than a private key has."""
_BASE64 = "[A-Za-z0-9+/]"
_PREFIXES = "hf_|gh[pousr]_|github_pat_|glpat-|xox[bp]-|sk-|sk_live_|GOCSPX-|pypi-"
# In a string of JSON or of source code, the line break before a token ends in the letter n. A URL has %20 or %3D.
_TOKEN = (
    rf"(?:(?<![\w-])|(?<=\\[nrt])|(?<=%[0-9A-Fa-f]{{2}}))(?:{_PREFIXES})"
    r"(?=[\w-]{0,80}[A-Z])(?=[\w-]{0,80}[a-z])(?![\w-]{0,80}(?i:xxxx|example|your))[\w-]{28,}"
    rf"|(?i:aws_secret_access_key) ?= ?(?!\S{{0,40}}EXAMPLE){_BASE64}{{40,}}"
)
_MORE_LINES = rf"(?:(?:[\s>#\"',]|\\[nr]){{1,20}}+{_BASE64}{{16,}}+=*+)*+"
_KEY_END = r"(?:(?s:.){0,200}?-{4,5} ?END [A-Z0-9 ]{0,40}-{4,5})?"
_KEY = (
    # A text that only mentions the first line of a key has no key after it.
    r"-{4,5} ?BEGIN [A-Z0-9 ]{0,20}PRIVATE KEY(?: BLOCK)? ?-{4,5}"
    rf"(?s:.){{0,200}}?{_BASE64}{{60,}}+=*+{_MORE_LINES}{_KEY_END}"
    rf"|Private-Lines: \d+\s+{_BASE64}{{40,}}+=*+{_MORE_LINES}(?:\s+{_BASE64}++=*+(?=\s+Private-MAC))?"
    rf"|AGE-SECRET-KEY-1[0-9A-Z]{{58}}|client-key-data: {_BASE64}{{60,}}=*|PrivateKey ?= ?{_BASE64}{{43}}="
)
# Without ASCII, a Chinese word directly before a token would make it the end of a longer word.
_CONTENTS = {"a private key": re.compile(_KEY, re.ASCII), "an access token": re.compile(_TOKEN, re.ASCII)}
_SECRET = re.compile(f"{_KEY}|{_TOKEN}", re.ASCII)
_SIGN = (
    rf"(?:{_PREFIXES})[A-Za-z0-9_-]{{28}}|_(?i:secret_access_key)"
    "|PRIVATE KEY|Private-Lines|AGE-SECRET-|client-key-data|PrivateKey ?="
)
"""Matches a part of every secret, also in JSON. It needs no backtracking, so RE2 can search for it."""
_SEARCHED_BY_ARROW = 1 << 18
"""From so many bytes, it pays to load pyarrow, whose RE2 is many times faster than Python's patterns."""
_NAME = re.compile(
    r"id_(rsa|dsa|ecdsa|ed25519)|.*\.(env|p12|pfx|jks|kdbx|keychain)|_?netrc|htpasswd|kaggle\.json"
    r"|(credentials|secrets?)(\.(json|ya?ml|toml|ini))?|client_secret.*\.json"
    r"|(my[ _-])?(passwords|.*(recovery|backup)[ _-]codes)(\.(txt|md|csv|json|xlsx|docx|pdf))*"
)
_LATER_KINDS = re.compile(r"\.(rtf|odt|odp|pptx|m?html?|mht|eml)$")
"""Once such a file is converted, its name is judged as if it ended in .txt."""
_LOGIN_COLUMNS = {"username", "login_username", "user name", "login", "login name", "url", "website"}


def secret_in(text: str) -> str | None:
    """Return the kind of secret that a text holds, such as "a private key", or None."""
    return next((kind for kind, pattern in _CONTENTS.items() if pattern.search(text)), None)


def masked(text: str) -> tuple[str, int]:
    """Return a text with :data:`MASK` in place of each key and access token, and their number."""
    return _SECRET.subn(MASK, text) if may_have_secret(text) else (text, 0)


def may_have_secret(content: str | bytes) -> bool:
    """Return False for nearly all text without a secret. For a large one, other threads run meanwhile."""
    data = content.encode(errors="replace") if isinstance(content, str) else content
    if len(data) < _SEARCHED_BY_ARROW:
        return re.search(_SIGN.encode(), data) is not None
    import pyarrow
    import pyarrow.compute

    # Unlike pyarrow.array, this neither copies the bytes nor loads pandas.
    offsets = pyarrow.py_buffer(struct.pack("<qq", 0, len(data)))
    array = pyarrow.Array.from_buffers(pyarrow.large_binary(), 1, [None, offsets, pyarrow.py_buffer(data)])
    return bool(pyarrow.compute.match_substring_regex(array, _SIGN)[0].as_py())


def end_of_secrets(text: str, position: int) -> int:
    """Return ``position``, or the end of the secret within which it lies."""
    matches = _SECRET.finditer(text, max(position - LONGEST_SECRET, 0))
    return next((match.end() for match in matches if match.start() < position < match.end()), position)


def _header(table: str) -> set[str]:
    """Return the cells of the first line that has several. Titles may stand above it."""
    for line in table.lower().split("\n")[:TITLE_ROWS]:
        cells = {cell.strip('" \r') for cell in re.split(r"[,;\t]", line)} - {""}
        if len(cells) > 1:
            return cells
    return set()


def why_secret(name: str, path: Path, original: Path | None = None) -> str | None:
    """Return what makes a file a secret, or None. A corpus that quotes a key somewhere is none.

    ``original`` is the file from which it was converted. The name of a sheet does not end in that of its workbook.
    """
    original_name = _LATER_KINDS.sub(".txt", plain_name(original.name)) if original else ""
    if _NAME.fullmatch(plain_name(name)) or _NAME.fullmatch(original_name):
        return "named like a file of passwords or keys"
    if format_of(name) not in ("text", "json", "csv"):
        return None
    head = head_of(Source(name, path))
    if is_binary(name, head):
        return None
    text = head_as_text(head)
    if format_of(name) == "csv":
        columns = _header(text)
        if columns & {"password", "login_password"} and columns & _LOGIN_COLUMNS:
            return "a table of passwords"
        if "secret access key" in columns:
            return "holds an access token"
    is_document = format_of(name) == "text" or (plain_name(name).endswith(".json") and text.lstrip().startswith("{"))
    secret = secret_in(text) if is_document and len(head) < HEAD else None
    return f"holds {secret}" if secret else None
