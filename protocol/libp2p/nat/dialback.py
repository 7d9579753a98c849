"""Identifies the libp2p peer that listens at a TCP address, using only a handshake.

The check opens its own connection from another port. libp2p would reuse an existing connection, which proves nothing
about whether the peer accepts new ones. The listener speaks multistream-select and then TLS 1.3. As libp2p's TLS
specification requires, its certificate carries the peer's public key and that key's signature over the certificate's
key. The handshake proves that the listener holds the certificate's key. We send no certificate and disconnect.
"""

import asyncio
import errno
import logging
import ssl

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from atoll.protocol.wire.identity import peer_id_of, verify
from atoll.protocol.wire.transport import PeerId

log = logging.getLogger(__name__)

PATIENCE = 4.0
"""Seconds allowed for connecting, and again for the handshake."""

_HELLO = b"\x13/multistream/1.0.0\n"
_TLS = b"\x0b/tls/1.0.0\n"
_EXTENSION = x509.ObjectIdentifier("1.3.6.1.4.1.53594.1.1")
_SIGNED_KEY = bytes.fromhex("3068 0424 08011220")
"""The DER prefix of a sequence of two octet strings. The 32 bytes of the peer's Ed25519 public key follow it."""
_SIGNATURE = bytes.fromhex("0440")
"""The DER prefix of the second octet string, which holds the 64-byte signature."""
_SIGNS = b"libp2p-tls-handshake:"


async def who_answers(host: str, port: int, patience: float = PATIENCE) -> PeerId | None:
    """Return the id of the peer that listens at ``host`` and ``port``, or None if no libp2p peer does.

    Raises:
        TimeoutError: The connection was accepted, but the handshake timed out. The port is open and the listener is
            busy.
        OSError: This machine could not make the attempt, for example for lack of descriptors or a route. That says
            nothing about the other side.
    """
    try:
        async with asyncio.timeout(patience):
            reader, writer = await asyncio.open_connection(host, port, limit=1024)
    except ConnectionRefusedError, TimeoutError:
        return None
    except OSError as error:
        if error.errno == errno.EHOSTUNREACH:
            return None
        raise
    return await identify(reader, writer, patience)


async def identify(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, patience: float) -> PeerId | None:
    """Run the handshake on a new connection and close it. Return the listener's id, or None if it is not a peer.

    Raises:
        TimeoutError: The handshake took longer than ``patience`` seconds.
    """
    try:
        async with asyncio.timeout(patience):
            writer.write(_HELLO + _TLS)
            expected = _HELLO + _TLS
            while expected:  # piece by piece, so that another program's short greeting is not mistaken for silence
                received = await reader.read(len(expected))
                if not received or not expected.startswith(received):
                    return None
                expected = expected[len(received) :]
            await writer.start_tls(_context())
            certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    except TimeoutError:
        raise
    except OSError, EOFError, ValueError:
        return None
    finally:
        writer.transport.abort()
    try:
        return _peer_of(certificate)
    except Exception as error:  # an untrusted certificate can raise many kinds of error
        log.debug("cannot read the certificate at %s: %r", writer.get_extra_info("peername"), error)
        return None


def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # libp2p certificates are self-signed and carry no host name. The proof of identity is in an extension.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["libp2p"])
    return context


def _peer_of(certificate: bytes) -> PeerId | None:
    """Return the peer id that a certificate proves, or None if it is not a libp2p certificate with an Ed25519 key.

    Parsing errors from the ``cryptography`` package propagate.
    """
    parsed = x509.load_der_x509_certificate(certificate)
    try:
        extension = parsed.extensions.get_extension_for_oid(_EXTENSION).value
    except x509.ExtensionNotFound, x509.DuplicateExtension:
        return None
    value = extension.value if isinstance(extension, x509.UnrecognizedExtension) else b""
    key, rest = value[len(_SIGNED_KEY) :][:32], value[len(_SIGNED_KEY) + 32 :]
    if not value.startswith(_SIGNED_KEY) or not rest.startswith(_SIGNATURE) or len(rest) != len(_SIGNATURE) + 64:
        return None
    signed = _SIGNS + parsed.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    peer = peer_id_of(key)
    return peer if verify(peer, signed, rest[len(_SIGNATURE) :]) else None
