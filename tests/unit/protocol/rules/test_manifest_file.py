"""Manifest files as editors and shells save them, and as the first release wrote them."""

import codecs
import re
from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.protocol.base.errors import ManifestError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_file import HEADING, MAX_MANIFEST, read_manifest_file, read_toml

from .known_manifest import KNOWN, OWNER

RELEASED_DRAFT = Path(__file__).parents[3] / "fixtures/v1/draft_manifest.toml"
ENCODINGS = ["utf-8", "utf-16-le", "utf-16-be"]


def saved_on_windows(text, encoding):
    return ("\ufeff" + text.replace("\n", "\r\n")).encode(encoding)


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_byte_order_mark_changes_neither_run_id_nor_signature(tmp_path, encoding):
    signed = KNOWN.sign(OWNER)
    path = tmp_path / "run.toml"
    path.write_bytes(saved_on_windows(signed.to_toml(), encoding))
    assert Manifest.load(path) == signed
    assert Manifest.from_toml(path.read_bytes()) == signed


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_the_size_limit_does_not_depend_on_the_encoding(tmp_path, encoding):
    path = tmp_path / "run.toml"
    path.write_bytes(saved_on_windows("#" * MAX_MANIFEST, encoding))
    assert read_manifest_file(path) == b"#" * MAX_MANIFEST
    path.write_bytes(saved_on_windows("#" * (MAX_MANIFEST + 1), encoding))
    with pytest.raises(ManifestError, match="too long"):
        read_manifest_file(path)


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ('protocol = 1\nname = "café"'.encode("cp1252"), "at line 2"),
        ("protocol = 1".encode("utf-16-le"), "NUL bytes"),
        ("protocol = 1".encode("utf-32"), "NUL bytes"),
        (codecs.BOM_UTF16_LE + b"a", "at line 1"),
    ],
)
def test_other_encodings_are_rejected_with_the_fix(data, cause):
    with pytest.raises(ManifestError, match=f"{cause}.*save it as UTF-8"):
        read_toml(data)


@pytest.mark.slow
@pytest.mark.parametrize("encoding", [None, "utf-8", "utf-16-le"])
def test_a_released_draft_is_signed_as_plain_utf8(tmp_path, encoding):
    (tmp_path / "texts").mkdir()
    for i in range(60):
        (tmp_path / f"texts/{i}.txt").write_text(f"text {i}: " + "the quick brown fox " * 40)
    text = RELEASED_DRAFT.read_text("utf-8") + "# café\n"
    text = text.replace('source = "stdlib"', f'source = "text"\npath = "{tmp_path / "texts"}"')
    text = re.sub(r'(admit = "open").*', r"\1", text)  # Its author chooses an open run.
    path = tmp_path / "run.toml"
    path.write_bytes(saved_on_windows(text, encoding) if encoding else text.encode())
    assert run(["manifest", "show", str(path)]) == 0
    assert run(["manifest", "sign", str(path), "--key", str(tmp_path / "owner.key")]) == 0
    assert run(["manifest", "check", str(path)]) == 0
    signed = path.read_bytes().decode("utf-8")
    assert signed.startswith(HEADING)
    assert "# café" in signed
    assert "Draft of" not in signed
    assert "(now " not in signed


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("```toml\nprotocol = 1\n```\n", "remove the Markdown code fences"),
        ("# run\r\nprotocol =\u00a01\r\n", "line 2.*no-break space"),
        ("name = \u201creef\u201d\n", "left double quotation mark"),
        ("protocol = = 1\n", r"column 12\)$"),
    ],
)
def test_a_syntax_error_from_pasting_names_its_cause(text, cause):
    with pytest.raises(ManifestError, match=cause):
        read_toml(text)
