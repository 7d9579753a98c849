"""A run's private link: its secret, the keys that follow from it, and its exchange (docs/spec/private-link.md).

The secret stands in the fragment of the page's URL, which no client sends. Each use has its own key, so the token
that a browser sends over plain http opens neither a node's exchange nor the ticket.

The keys are symmetric, so whoever has the link can also pose as the page.
"""

import hashlib
import re
import secrets
import string
from collections.abc import Iterable
from typing import Annotated

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes, hmac
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from atoll.protocol.base.errors import AddressError

from .identity import Ed25519Signer, Signer
from .ticket import LATEST, LINK_MARK, Invitation, Issue, is_genuine, make_issue

LABEL = "private link"
"""The label by which a run's servers and its owner know the ticket of a link."""
USES = 1000
PRIVATE = "this run is private; ask its organiser for the link"
"""All that a page says to a visitor without the link."""
CHALLENGE = 'Bearer realm="atoll link"'
"""The ``WWW-Authenticate`` header of that refusal, which tells it from a proxy's."""

_ALPHABET = "abcdefghijklmnopqrstuvwxyz234567"
"""It has no punctuation, which a chat program would take for the end of the link."""
_LENGTH = 26  # 130 bits
_SECRET = rf"\A[a-z2-7]{{{_LENGTH}}}\Z"
_CHALLENGE_BYTES, _NONCE_BYTES = 16, 12

Secret = Annotated[str, msgspec.Meta(pattern=_SECRET)]


def new_secret() -> str:
    return "".join(secrets.choice(_ALPHABET) for _ in range(_LENGTH))


def is_secret(text: str) -> bool:
    return re.match(_SECRET, text) is not None


def with_secret(url: str, secret: str) -> str:
    """Return the link for the URL of a page. Never log it."""
    return f"{url.rstrip('/')}/#key={secret}"


def split_link(text: str) -> tuple[str, str | None]:
    """Return the URL in a link, and its secret, which is None in any other URL. Raises :class:`AddressError`."""
    url, *rest = LINK_MARK.split(text, maxsplit=1)
    if not rest:
        return text, None
    secret = rest[0].lower().rstrip(string.punctuation)  # That of the sentence from which it was copied.
    if not is_secret(secret):
        raise AddressError("the link is damaged or cut short; copy all of it again, or ask the organiser for the link")
    return url, secret


def view_token(secret: str) -> str:
    """Return what opens the page, its API and its metrics. The page's script computes it too, so it is a plain hash."""
    return hashlib.sha256(f"atoll link view 1 {secret}".encode()).hexdigest()


def _key(secret: str, purpose: str, context: bytes = b"") -> bytes:
    info = f"atoll link {purpose} 1\0".encode() + context
    return HKDF(hashes.SHA256(), 32, salt=None, info=info).derive(secret.encode())


def _proof(secret: str, challenge: bytes) -> bytes:
    code = hmac.HMAC(_key(secret, "request"), hashes.SHA256())
    code.update(challenge)
    return code.finalize()


def new_request(secret: str) -> bytes:
    """Return a random challenge, followed by the proof that its sender has the link."""
    challenge = secrets.token_bytes(_CHALLENGE_BYTES)
    return challenge + _proof(secret, challenge)


def encrypt_answer(secret: str, request: bytes, answer: bytes) -> bytes | None:
    """Encrypt the answer to one request, or return None if the request was not made with this link."""
    challenge, proof = request[:_CHALLENGE_BYTES], request[_CHALLENGE_BYTES:]
    if not secrets.compare_digest(proof, _proof(secret, challenge)):
        return None
    # Anybody can replay a request, so the nonce must be the server's own.
    nonce = secrets.token_bytes(_NONCE_BYTES)
    return nonce + ChaCha20Poly1305(_key(secret, "answer", challenge)).encrypt(nonce, answer, None)


def open_answer(secret: str, request: bytes, encrypted: bytes) -> bytes | None:
    """Decrypt an answer, or return None unless a holder of the link has encrypted it for this very request."""
    cipher = ChaCha20Poly1305(_key(secret, "answer", request[:_CHALLENGE_BYTES]))
    try:
        return cipher.decrypt(encrypted[:_NONCE_BYTES], encrypted[_NONCE_BYTES:], None)
    except InvalidTag, ValueError:
        return None


def ticket_seed(secret: str, run_id: bytes) -> bytes:
    """Return the seed of the key of a link's ticket."""
    return _key(secret, "ticket", run_id)


def is_of_link(issue: Issue) -> bool:
    return issue.label == LABEL and issue.ticket.expires == LATEST


class PrivateLink(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="link 1"):
    """What a server holds. The ticket's key follows from the secret, so the owner's signature vouches for both."""

    secret: Secret
    issue: Issue

    def __repr__(self) -> str:
        return f"PrivateLink(ticket {self.issue.ticket.id})"

    @classmethod
    def sign(cls, secret: str, run_id: bytes, owner: Signer, servers: Iterable[str], issued: int) -> PrivateLink:
        """Sign a link's ticket for ``servers``. Of two links, the one with the later Unix time ``issued`` counts."""
        seed = ticket_seed(secret, run_id)
        ticket = Invitation.issue(run_id, owner, servers, uses=USES, expires=LATEST, secret=seed).ticket
        return cls(secret, make_issue(run_id, owner, ticket, issued, LABEL))

    def is_for(self, run_id: bytes) -> bool:
        return self.issue.ticket.key == Ed25519Signer.from_seed(ticket_seed(self.secret, run_id)).peer_id

    def is_genuine(self, run_id: bytes, owner: str) -> bool:
        return self.is_for(run_id) and is_of_link(self.issue) and is_genuine(self.issue, run_id, owner)

    def invitation(self, run_id: bytes) -> Invitation:
        return Invitation(self.issue.ticket, ticket_seed(self.secret, run_id))
