"""Recognises keys, tokens and files of passwords. A run shares its files, and a model can repeat what it has seen."""

from __future__ import annotations

import contextlib
import io
import re
import string
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

from .formats.documents import format_of
from .formats.rows import TITLE_ROWS, arrow_batches
from .formats.streams import HEAD, Source, detect_encoding, head_of, open_bytes, plain_name

_BASE64 = "[A-Za-z0-9+/]"
_CONTENTS = {
    "a private key": re.compile(
        # A text that only mentions the first line of a key has no key after it.
        rf"-----BEGIN [A-Z0-9 ]{{0,20}}PRIVATE KEY( BLOCK)?-----(?s:.){{0,200}}?{_BASE64}{{60}}"
        rf"|---- BEGIN SSH2 ENCRYPTED PRIVATE KEY|Private-Lines: \d+\s+{_BASE64}{{40}}|AGE-SECRET-KEY-1[0-9A-Z]{{58}}"
        rf"|client-key-data: {_BASE64}{{60}}|PrivateKey ?= ?{_BASE64}{{43}}="
    ),
    "an access token": re.compile(
        r"(?<![\w-])(hf_|gh[pousr]_|github_pat_|glpat-|xox[bp]-|sk-|sk_live_|GOCSPX-|pypi-)"
        r"(?=[\w-]{0,80}[A-Z])(?=[\w-]{0,80}[a-z])(?![\w-]{0,80}(?i:xxxx|example|your))[A-Za-z0-9_-]{28}"
        rf"|(?i:aws_secret_access_key) ?= ?(?!\S{{0,40}}EXAMPLE){_BASE64}{{40}}"
    ),
}
_STARTS = {
    "a private key": ("---- BEGIN ", "-----BEGIN ", "Private", "AGE-SECRET-", "client-key-data"),
    "an access token": (
        "hf_", "ghp_", "gho_", "ghu_", "ghs_", "ghr_", "github_pat_", "glpat-", "xox", "sk-", "sk_live_", "GOCSPX-",
        "pypi-", "aws_secret_", "AWS_SECRET_",
    ),
}  # fmt: skip
"""How the matches of each pattern begin. Looking for these words is many times faster than a search for it."""
# Without ASCII, a Chinese word directly before a token would make it the end of a longer word.
_ANYWHERE = {kind: re.compile(pattern.pattern, re.ASCII) for kind, pattern in _CONTENTS.items()}
_WHOLE_TOKEN = re.compile(rf"(?:{_CONTENTS['an access token'].pattern})[\w-]*", re.ASCII)
_ESCAPE = re.compile(r"\\(?:[nrt]|u[0-9a-fA-F]{4})")
_BLOCK = 1 << 20
_REACH = 512
"""More characters than a pattern needs to recognise a secret."""
MASK = "[secret]"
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


def without_tokens(text: str) -> tuple[str, int]:
    """Return a text with :data:`MASK` in place of each access token, and their number."""
    return _WHOLE_TOKEN.subn(MASK, text)


def secret_within(source: Source) -> str | None:
    """Return the kind of a secret that is anywhere in a file, even in a column that no run reads, or None.

    Raises:
        DataError: The file cannot be read.
    """
    kind = format_of(source.name)
    if kind == "tokens":
        return None
    blocks = _string_blocks(source) if kind in ("parquet", "arrow") else _text_blocks(source)
    with contextlib.closing(blocks):
        return next(filter(None, map(_secret_in_block, blocks)), None)


def _secret_in_block(text: str) -> str | None:
    for kind, starts in _STARTS.items():
        for start in starts:
            at = text.find(start)
            while at >= 0:
                if _is_secret_at(text, at, _ANYWHERE[kind]):
                    return kind
                at = text.find(start, at + 1)
    return None


def _is_secret_at(text: str, at: int, pattern: re.Pattern[str]) -> bool:
    """Match a pattern in text that may be JSON, where a line break before a token ends in the letter n."""
    before = _ESCAPE.sub(" ", text[max(at - len(r"\u0000"), 0) : at])
    after = _ESCAPE.sub(" ", text[at : at + _REACH]).replace(r"\/", "/")
    return pattern.match(before + after, len(before)) is not None


def _text_blocks(source: Source) -> Generator[str, None, None]:
    """Yield a file in blocks that overlap, and that begin between two words if they can."""
    encoding = detect_encoding(head_of(source)) or ""
    # The patterns are ASCII, so UTF-8 need not be decoded.
    encoding = encoding if encoding.startswith(("utf-16", "utf-32")) else "latin-1"
    with open_bytes(source) as file, io.TextIOWrapper(file, encoding, "replace") as text:
        end = ""
        while block := text.read(_BLOCK):
            yield end + block
            end = block[-2 * _REACH : -_REACH].lstrip(string.ascii_letters) + block[-_REACH:]


def _string_blocks(source: Source) -> Generator[str, None, None]:
    """Yield the strings of a Parquet or Arrow file, at any depth, with a line break after each."""
    for batch in arrow_batches(source, None):
        for column in batch.columns:
            for strings in _strings_in(column):
                yield b"\n".join(strings).decode("latin-1")


def _strings_in(column: Any) -> Iterator[list[bytes]]:
    import pyarrow

    if isinstance(column, pyarrow.ExtensionArray):
        yield from _strings_in(column.storage)
    elif isinstance(column, pyarrow.DictionaryArray):
        yield from _strings_in(column.dictionary)
    elif isinstance(column, pyarrow.StructArray):
        for field in column.flatten():
            yield from _strings_in(field)
    elif isinstance(column, pyarrow.MapArray):
        yield from _strings_in(column.values)
    elif hasattr(column, "flatten"):  # Each kind of list has it.
        yield from _strings_in(column.flatten())
    elif "string" in str(column.type):
        yield column.drop_null().cast(pyarrow.large_binary()).to_pylist()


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
    encoding = detect_encoding(head)
    if encoding is None:
        return None
    text = head.decode("latin-1" if encoding == "legacy" else encoding, "replace")
    if format_of(name) == "csv":
        columns = _header(text)
        if columns & {"password", "login_password"} and columns & _LOGIN_COLUMNS:
            return "a table of passwords"
        if "secret access key" in columns:
            return "holds an access token"
    is_document = format_of(name) == "text" or (plain_name(name).endswith(".json") and text.lstrip().startswith("{"))
    secret = secret_in(text) if is_document and len(head) < HEAD else None
    return f"holds {secret}" if secret else None
