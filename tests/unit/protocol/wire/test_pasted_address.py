"""Run addresses as they arrive from chat programs, editors and PowerShell."""

from pathlib import Path

import pytest

from atoll.protocol.base.errors import AddressError
from atoll.protocol.wire.address import RunAddress, read_address_file
from atoll.protocol.wire.identity import Ed25519Signer

ADDRESS = f"atoll:{'ab' * 32}@/ip4/127.0.0.1/tcp/1/p2p/{Ed25519Signer.from_seed(bytes(32)).peer_id}"
FORMS = ['"{}"', "'{}'", "`{}`", "```\n{}\n```", "<{}>", "{}.", '"{}".', "`<{}.>`", "“{}”", "\ufeff{}\r\n"]


@pytest.mark.parametrize("form", [*FORMS, "\udcef\udcbb\udcbf{}"], ids=ascii)
def test_punctuation_around_an_address_is_ignored(form):
    assert str(RunAddress.parse(form.format(ADDRESS))) == ADDRESS


@pytest.mark.parametrize("text", ['""', ADDRESS[:-3] + "...", ADDRESS.replace("@", '"@"'), f"join {ADDRESS}"])
def test_a_damaged_address_is_still_rejected(text):
    with pytest.raises(AddressError):
        RunAddress.parse(text)


@pytest.mark.parametrize("mark", ["", "\ufeff"], ids=ascii)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le"])
def test_address_files_in_unicode_encodings(tmp_path, mark, encoding):
    (tmp_path / "address").write_bytes(f'{mark}"{ADDRESS}"\r\n'.encode(encoding))
    assert read_address_file(tmp_path / "address") == ADDRESS


def test_binary_and_endless_files_are_rejected(tmp_path):
    (tmp_path / "address").write_bytes(b"\x89PNG\xff")
    with pytest.raises(UnicodeDecodeError):
        read_address_file(tmp_path / "address")
    with pytest.raises(AddressError, match="at most"):
        RunAddress.parse(read_address_file(Path("/dev/zero")))
