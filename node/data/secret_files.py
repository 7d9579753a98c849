"""Recognises files that are plainly secrets. A run shares its files, and a model can repeat what it was trained on."""

from __future__ import annotations

import re
from pathlib import Path

from .formats.documents import format_of
from .formats.rows import TITLE_ROWS
from .formats.streams import HEAD, Source, detect_encoding, head_of, plain_name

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
_NAME = re.compile(
    r"id_(rsa|dsa|ecdsa|ed25519)|.*\.(env|p12|pfx|jks|kdbx|keychain)|_?netrc|htpasswd|kaggle\.json"
    r"|(credentials|secrets?)(\.(json|ya?ml|toml|ini))?|client_secret.*\.json"
    r"|(my[ _-])?(passwords|.*(recovery|backup)[ _-]codes)(\.(txt|md|csv|json|xlsx|docx|pdf))*"
)
_LOGIN_COLUMNS = {"username", "login_username", "user name", "login", "login name", "url", "website"}


def secret_in(text: str) -> str | None:
    """Return the kind of secret that a text holds, such as "a private key", or None."""
    return next((kind for kind, pattern in _CONTENTS.items() if pattern.search(text)), None)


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
    if _NAME.fullmatch(plain_name(name)) or (original and _NAME.fullmatch(plain_name(original.name))):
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
