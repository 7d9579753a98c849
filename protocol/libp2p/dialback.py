"""Who answers at a TCP address: a libp2p peer proves its id there, by no more than a handshake.

A fresh connection beside libp2p's own, from another port: libp2p would use the one that it has to that peer, and prove
nothing of the way in. The listener speaks multistream-select, then TLS 1.3, and its certificate carries the peer's key
and that key's signature under the certificate's (libp2p's specification of TLS). The handshake proves that it holds the
latter. We show no certificate and go.
"""

from __future__ import annotations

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
"""Seconds for the connection, and as many for the rest."""

_HELLO = b"\x13/multistream/1.0.0\n"
_TLS = b"\x0b/tls/1.0.0\n"
_EXTENSION = x509.ObjectIdentifier("1.3.6.1.4.1.53594.1.1")
_SIGNED_KEY = bytes.fromhex("3068 0424 08011220")
"""DER: a sequence of two octet strings, the first with libp2p's public key of Ed25519: 32 bytes follow …"""
_SIGNATURE = bytes.fromhex("0440")
"""… and then the second, of 64."""
_SIGNS = b"libp2p-tls-handshake:"


async def who_answers(host: str, port: int, patience: float = PATIENCE) -> PeerId | None:
    """The peer that listens at a TCP port of an IP address; None when nobody does, or what is no peer.

    Raises TimeoutError when a connection is made and nothing is heard: the way is open, and who is there is busy; and
    OSError when this machine itself could not try (no descriptors, no way out), which says nothing about the other.
    """
    try:
        async with asyncio.timeout(patience):
            reader, writer = await asyncio.open_connection(host, port, limit=1024)
    except (ConnectionRefusedError, TimeoutError):
        return None
    except OSError as error:
        if error.errno == errno.EHOSTUNREACH:
            return None
        raise
    try:
        async with asyncio.timeout(patience):
            writer.write(_HELLO + _TLS)
            if await reader.readexactly(len(_HELLO + _TLS)) != _HELLO + _TLS:
                return None
            await writer.start_tls(_context())
            certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    except TimeoutError:
        raise
    except (OSError, EOFError, ValueError):
        return None
    finally:
        writer.transport.abort()
    try:
        return _peer_of(certificate)
    except Exception as error:  # of many kinds, by what a stranger has put into it
        log.debug("the certificate at %s, port %d, cannot be read: %r", host, port, error)
        return None


def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # libp2p's certificates are signed by themselves and bear no name: what they prove stands in their extension.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["libp2p"])
    return context


def _peer_of(certificate: bytes) -> PeerId | None:
    """Whose certificate it is; None when it is none of libp2p's with an Ed25519 key. Raises what cryptography does."""
    parsed = x509.load_der_x509_certificate(certificate)
    try:
        extension = parsed.extensions.get_extension_for_oid(_EXTENSION).value
    except (x509.ExtensionNotFound, x509.DuplicateExtension):
        return None
    value = extension.value if isinstance(extension, x509.UnrecognizedExtension) else b""
    key, rest = value[len(_SIGNED_KEY) :][:32], value[len(_SIGNED_KEY) + 32 :]
    if not value.startswith(_SIGNED_KEY) or not rest.startswith(_SIGNATURE) or len(rest) != len(_SIGNATURE) + 64:
        return None
    signed = _SIGNS + parsed.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    peer = peer_id_of(key)
    return peer if verify(peer, signed, rest[len(_SIGNATURE) :]) else None
