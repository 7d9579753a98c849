"""Certificates that strangers show to who dials them back: whatever is in them, it is nobody."""

import asyncio
import datetime
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from atoll.protocol.libp2p.nat import dialback
from atoll.protocol.libp2p.nat.dialback import who_answers

X400 = bytes.fromhex("3004 a302 3000")
"""SubjectAlternativeName of one x400Address."""


def certificate(names: bytes) -> tuple[ed25519.Ed25519PrivateKey, bytes]:
    """One that its own key signs, with these alternative names, in DER."""
    key = ed25519.Ed25519PrivateKey.generate()
    name = x509.Name([])
    day = datetime.datetime(2026, 1, 1)
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(7)
        .not_valid_before(day)
        .not_valid_after(day + datetime.timedelta(days=3650))
        .add_extension(x509.UnrecognizedExtension(x509.SubjectAlternativeName.oid, names), critical=False)
        .sign(key, None)
    )
    return key, made.public_bytes(Encoding.DER)


@pytest.mark.parametrize("odd", ["names", "version"])
def test_a_certificate_that_cannot_be_read_is_nobodys(odd: str, tmp_path: Path) -> None:
    """A real listener shows it, in a real handshake."""
    key, der = certificate(X400 if odd == "names" else bytes.fromhex("3003 8201 61"))
    if odd == "version":
        der = der.replace(bytes.fromhex("a003020102"), bytes.fromhex("a003020106"), 1)
    path = tmp_path / "both.pem"
    path.write_bytes(
        ssl.DER_cert_to_PEM_cert(der).encode() + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    shown = asyncio.Event()

    async def listener(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            writer.write(await reader.readexactly(len(dialback._HELLO + dialback._TLS)))
            await writer.start_tls(context)
            shown.set()
            await reader.read()
        except OSError:
            pass
        finally:
            writer.close()

    async def run() -> None:
        server = await asyncio.start_server(listener, "127.0.0.1", 0)
        try:
            assert await who_answers("127.0.0.1", server.sockets[0].getsockname()[1]) is None
            async with asyncio.timeout(5):
                await shown.wait()
        finally:
            server.close()
            await server.wait_closed()

    asyncio.run(run())
