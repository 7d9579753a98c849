"""Peer identities: keys, peer ids, signatures and identity files.

A peer is a libp2p identity with an Ed25519 key. Its peer id is the protobuf-encoded public key in an identity
multihash, written in base58. A signature can therefore be verified from the peer id alone (docs/spec/records.md).
"""

import contextlib
import errno
import logging
import os
import re
import secrets
from abc import ABC, abstractmethod
from functools import lru_cache
from pathlib import Path

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from atoll.protocol.base.errors import AtollError, ResourceError, StateError, why_unreadable
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.base.file_lock import LockHeld, take_claim
from atoll.protocol.base.filesystem import sync_file, sync_folder

from .transport import PeerId

log = logging.getLogger(__name__)

_ALPHABET = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
_DIGITS = {letter: value for value, letter in enumerate(_ALPHABET)}
_MAX_BASE58 = 128
"""The maximum length of base58 text. Decoding takes quadratic time, so longer input is rejected."""

_ID_PREFIX = bytes.fromhex("002408011220")
"""Identity multihash (0x00), 36 bytes; protobuf: field 1 (key type) = 1 (Ed25519), field 2 (data), 32 bytes."""
_RSA_ID_PREFIX = bytes.fromhex("1220")
"""The prefix of a 32-byte SHA2-256 multihash, which libp2p uses as the id when a key is too long to inline."""
_FILE_PREFIX = bytes.fromhex("08011240")
"""Protobuf PrivateKey: field 1 (key type) = 1 (Ed25519), field 2 (data), 64 bytes: seed and public key."""
_OLD_FILE_PREFIX = bytes.fromhex("08011260")
"""The same prefix for libp2p's format from before 2019, which repeats the public key (96 bytes)."""

_CREATE_TIMEOUT = 5.0
"""The seconds to wait for another process that is creating the same identity file."""

_FIELD = 2**255 - 19
_SMALL_ORDER_8 = int.from_bytes(
    bytes.fromhex("26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05"), "little"
)
_SMALL_ORDER = frozenset({0, 1, _FIELD - 1, _SMALL_ORDER_8, _FIELD - _SMALL_ORDER_8})
"""The y coordinates of the points of order 1, 2, 4 and 8. With such a key one signature fits many messages."""


class Signer(ABC):
    """Signs messages as one peer and verifies the signatures of any peer."""

    peer_id: PeerId
    box_pass = b""
    """The encoded :class:`.box.Pass` that this peer shows in its records and rosters, if it belongs to a box."""

    @abstractmethod
    def sign(self, message: bytes) -> bytes:
        """Return this peer's signature of ``message``. Signing is deterministic."""

    @abstractmethod
    def verify(self, peer: PeerId, message: bytes, signature: bytes) -> bool:
        """Return whether ``signature`` is ``peer``'s signature of ``message``. Invalid input returns False."""


class Ed25519Signer(Signer):
    """A signer that uses Ed25519 (RFC 8032) as libp2p does. Signatures are 64 bytes long."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.peer_id = peer_id_of(key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw))

    @classmethod
    def generate(cls) -> Ed25519Signer:
        """Generate a key from the operating system's random source."""
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def from_seed(cls, seed: bytes) -> Ed25519Signer:
        """Derive a key from a 32-byte seed."""
        return cls(Ed25519PrivateKey.from_private_bytes(seed))

    def sign(self, message: bytes) -> bytes:
        return self._key.sign(message)

    def verify(self, peer: PeerId, message: bytes, signature: bytes) -> bool:
        return verify(peer, message, signature)

    def marshal(self) -> bytes:
        """Serialise the key as a libp2p protobuf PrivateKey, the format of a p2p daemon's ``identity_path``."""
        seed = self._key.private_bytes(Encoding.Raw, PrivateFormat.Raw, NoEncryption())
        return _FILE_PREFIX + seed + self._key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)

    @classmethod
    def unmarshal(cls, data: bytes) -> Ed25519Signer:
        """Parse the output of :meth:`marshal`. Raises ValueError with the reason for any other data."""
        if not data:
            raise ValueError("it is empty")
        if data[:2] == b"\x08\x00":
            raise ValueError("it holds an RSA key (hivemind's default), and atoll needs an Ed25519 key")
        if data.startswith(b"-----BEGIN"):
            raise ValueError("it holds a PEM file, and atoll needs a libp2p Ed25519 key")
        if data[:2] != b"\x08\x01":
            raise ValueError("it is not a libp2p private key")
        if not data.startswith((_FILE_PREFIX, _OLD_FILE_PREFIX)):
            raise ValueError("its Ed25519 key is not in libp2p's form")
        size = len(_FILE_PREFIX) + data[3]
        if len(data) != size:
            raise ValueError(f"it is {'truncated' if len(data) < size else 'too long'}: {len(data)} bytes, not {size}")
        signer = cls.from_seed(data[4:36])
        if _FILE_PREFIX + data[4:68] != signer.marshal() or data[68:] not in (b"", data[36:68]):
            raise ValueError("its public key does not belong to its private key")
        return signer


def verify(peer: PeerId, message: bytes, signature: bytes) -> bool:
    """Return whether ``signature`` is ``peer``'s Ed25519 signature of ``message``. This never raises.

    Keys of small order and non-canonical keys are rejected. RFC 8032 already rejects non-canonical signatures.
    """
    key = _public_key(peer)
    if key is None:
        return False
    try:
        key.verify(signature, message)
    except InvalidSignature, TypeError, ValueError:
        return False
    return True


@lru_cache(maxsize=4096)
def _public_key(peer: PeerId) -> Ed25519PublicKey | None:
    try:
        raw = public_key_of(peer)
        y = int.from_bytes(raw, "little") & (2**255 - 1)
        return None if y >= _FIELD or y in _SMALL_ORDER else Ed25519PublicKey.from_public_bytes(raw)
    except ValueError:
        return None


def peer_id_of(public_key: bytes) -> PeerId:
    """Return the libp2p peer id of a raw 32-byte Ed25519 public key."""
    if len(public_key) != 32:
        raise ValueError(f"an Ed25519 public key has 32 bytes, not {len(public_key)}")
    return PeerId(base58_encode(_ID_PREFIX + public_key))


def public_key_of(peer: str) -> bytes:
    """Extract the raw public key from an Ed25519 peer id. Raises ValueError with the reason for any other text."""
    raw = base58_decode(peer)
    if raw.startswith(_RSA_ID_PREFIX) and len(raw) == 34:
        raise ValueError("it is the hash of a key (an RSA identity), and atoll needs Ed25519 identities (12D3KooW…)")
    if not raw.startswith(_ID_PREFIX) or len(raw) != len(_ID_PREFIX) + 32:
        raise ValueError("it is not an Ed25519 peer id (12D3KooW…, 52 characters)")
    return raw[len(_ID_PREFIX) :]


def is_peer_id(text: str, *, any_key: bool = False) -> bool:
    """Return whether ``text`` is an Ed25519 peer id. With ``any_key``, hashed (RSA) ids are accepted too."""
    try:
        raw = base58_decode(text)
    except ValueError:
        return False
    inlined = raw.startswith(_ID_PREFIX) and len(raw) == len(_ID_PREFIX) + 32
    return inlined or (any_key and raw.startswith(_RSA_ID_PREFIX) and len(raw) == 34)


def base58_encode(data: bytes) -> str:
    """Encode in base58 with Bitcoin's alphabet. Each leading zero byte becomes a leading ``1``."""
    number = int.from_bytes(data, "big")
    letters = []
    while number:
        number, digit = divmod(number, 58)
        letters.append(_ALPHABET[digit])
    return "1" * (len(data) - len(data.lstrip(b"\0"))) + "".join(reversed(letters))


def base58_decode(text: str) -> bytes:
    """Decode base58, in which each value has exactly one spelling. Raises ValueError for invalid text."""
    if not 0 < len(text) <= _MAX_BASE58:
        raise ValueError(f"expected 1 to {_MAX_BASE58} base58 characters, found {len(text)}")
    number = 0
    for letter in text:
        if letter not in _DIGITS:
            raise ValueError(f"{letter!r} is not a base58 character")
        number = number * 58 + _DIGITS[letter]
    zeros = len(text) - len(text.lstrip("1"))
    return bytes(zeros) + number.to_bytes((number.bit_length() + 7) // 8, "big")


def load_identity(path: str | os.PathLike[str]) -> Ed25519Signer:
    """Read an identity file. Raises :class:`StateError` when it is missing, unreadable or not an Ed25519 identity."""
    path = Path(path)
    try:
        with open(path, "rb") as file:
            data = file.read(4096)
            mode = os.fstat(file.fileno()).st_mode
    except FileNotFoundError:
        raise StateError(f"there is no identity file at {path}; check the path") from None
    except OSError as error:
        raise StateError(f"{why_unreadable(path, error)}; expected an identity file, a private key") from None
    try:
        signer = Ed25519Signer.unmarshal(data)
    except ValueError as error:
        raise StateError(
            f"the identity file {path} cannot be used: {error}; restore it from a copy, "
            "or move it away to begin with a new identity"
        ) from None
    if mode & 0o077 and os.name == "posix":
        log.warning(
            "the identity file %s can be read by others; protect it with chmod 600, "
            "or keep it on a drive that has permissions",
            path,
        )
    return signer


def load_or_create_identity(path: str | os.PathLike[str], new: Ed25519Signer | None = None) -> Ed25519Signer:
    """Load the identity file at ``path``, first creating it with mode 0600 if it does not exist.

    The file holds a private key in libp2p's format, which a p2p daemon reads directly. It is created atomically and
    never overwritten. Two processes that create it at the same time get the same identity. That is ``new``, or by
    default a random one.

    Raises:
        StateError: The file is truncated, is not an identity, or cannot be read or written.
        ResourceError: The disk is full or read-only.
    """
    path = Path(path)
    if not os.path.lexists(path):
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            _create(path, (new or Ed25519Signer.generate()).marshal())
        except OSError as error:
            raise _storage_error(f"cannot create the identity file {path}", error) from None
    return load_identity(path)


def open_identity(path: Path) -> tuple[Ed25519Signer, str | None]:
    """Load or create the identity of a locked state folder. Raises as :func:`load_or_create_identity` does.

    Returns:
        The identity, and a warning if it is new although the folder has been in use. The folder may be a copy, so its
        uncommitted progress is then removed: the samples of that progress are leased to the earlier identity.
    """
    folder, is_new = path.parent, not os.path.lexists(path)
    # Other subfolders may be the state folders of other peers.
    places = ("", "stage-[0-9]*/", "phase-[0-9]*/", "phase-[0-9]*/stage-[0-9]*/") if is_new else ()
    stores = [head.parent for place in places for head in folder.glob(f"{place}store/head")]
    if not (stores or (is_new and (folder / "port").exists())):
        return load_or_create_identity(path), None
    try:
        for store in stores:
            for name in ("progress.safetensors", "residual.safetensors"):
                (store / name).unlink(missing_ok=True)
    except OSError as error:
        raise _storage_error(f"cannot remove the progress of the earlier identity from {folder}", error) from None
    # This only warns, because deleting the key is the documented way to separate a copied folder from its original.
    signer, earlier = load_or_create_identity(path), ""
    with contextlib.suppress(OSError), open(folder / EVENT_FILE, "rb") as events:
        events.seek(max(events.seek(0, os.SEEK_END) - (1 << 16), 0))
        earlier = "".join(f" ({peer.decode()})" for peer in re.findall(rb'"peer":"(\w{52})"', events.read())[-1:])
    return signer, (
        f"{path} was missing although this folder has been in use, so it has a new identity, {signer.peer_id}. "
        f"Credit, access and addresses stay with the earlier one{earlier}; to return to it, stop this process and "
        "restore the file from a backup"
    )


def _create(path: Path, data: bytes) -> None:
    """Atomically create ``path`` with the content ``data``, unless it already exists."""
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            sync_file(file.fileno())
        try:
            os.link(temporary, path)  # Unlike a rename, a link never replaces a file.
        except FileExistsError:
            return
        except OSError:  # The file system has no hard links.
            _rename_if_absent(temporary, path)
        sync_folder(path.parent)
    finally:
        temporary.unlink(missing_ok=True)


def _rename_if_absent(source: Path, target: Path) -> None:
    """Rename ``source`` to ``target`` unless that exists, taking turns with other processes that do the same."""
    try:
        claim = take_claim(target, _CREATE_TIMEOUT)
    except LockHeld as held:
        holder = held.holder or "another process"
        raise StateError(f"{holder} is creating the identity file {target}; try again{held.advice}") from None
    try:
        if not os.path.lexists(target):
            os.replace(source, target)
    finally:
        claim.release()


def _storage_error(what: str, error: OSError) -> AtollError:
    message = f"{what}: {error.strerror or error}"
    if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS):
        return ResourceError(f"{message}; free some space or specify another folder")
    return StateError(f"{message}; make its folder writable or specify another one")
