"""The requests, responses and size limits of the sync protocol, as specified in docs/spec/sync.md."""

from typing import Annotated

import msgspec

from atoll.protocol.wire.anchor import SignedAnchor
from atoll.protocol.wire.messages import Digest, Head, Natural

PROTOCOL = "sync/1"
MANIFEST_PROTOCOL = "manifest/1"
REQUEST_LIMIT = 1024
"""Maximum size of a request in bytes."""
PAGE_COMMITS = 256
"""Maximum number of commits in one response."""
PAGE_BYTES = 1 << 20
"""A page of commits ends with the commit that takes it over this many bytes."""
ENVELOPE = 64
"""Maximum bytes that a response adds to the data it carries."""
MAX_HELD = 64
"""Maximum number of checkpoints that one peer may advertise."""


class GetHeads(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="heads?"):
    """Requests the peer's best head, checkpoints and anchor. The response is :class:`Heads`."""


class GetChain(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="chain?"):
    """Requests a :class:`Chain` of commits up to ``head``, from height ``first`` or as low as the log reaches."""

    head: Digest
    first: Natural


class GetHashes(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="hashes?"):
    """Requests a checkpoint's 32-byte blob hashes, concatenated in one :class:`Data`."""

    checkpoint: Digest


class GetBlob(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="blob?"):
    """Requests one blob of a checkpoint, as :class:`Data`."""

    checkpoint: Digest
    index: Natural


class GetChunk(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="chunk?"):
    """Requests an averaged chunk by its hash, as :class:`Data`."""

    hash: Digest


class GetLineage(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="lineage?"):
    """Requests the :class:`Bodies` of a commit and its ancestors, down to height ``above`` + 1."""

    commit: Digest
    above: Natural


class GetManifest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="manifest?"):
    """Requests the run's signed manifest as TOML in a :class:`Data`. Valid only under :data:`MANIFEST_PROTOCOL`."""


Request = GetHeads | GetChain | GetHashes | GetBlob | GetChunk | GetLineage


class Heads(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="heads"):
    best: Head
    """The best head whose state this peer can serve."""
    checkpoints: Annotated[list[Head], msgspec.Meta(max_length=MAX_HELD)]
    """The commits for which it holds a checkpoint."""
    anchor: SignedAnchor
    """The newest anchor that it knows, or empty."""
    anchored: bool
    """Whether :attr:`best` descends from that anchor."""


class Bodies(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="lineage"):
    bodies: Annotated[list[bytes], msgspec.Meta(max_length=PAGE_COMMITS)]
    """Encoded bodies, each the parent of the previous one. To get more, ask again from the last one's parent."""


class Chain(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="chain"):
    commits: Annotated[list[bytes], msgspec.Meta(max_length=PAGE_COMMITS)]
    """Encoded commits of consecutive heights. If the last is not the head, ask again from the next height."""


class Data(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="data"):
    data: bytes


class Missing(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="missing"):
    """The peer does not have the requested item, or no longer has it."""


class Wait(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="wait"):
    """A keep-alive: the response is delayed but will follow."""


class Refused(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="refused"):
    """The server is busy or does not admit the client. The stream ends after this message."""

    reason: Annotated[str, msgspec.Meta(max_length=200)]
    retry: bool
    """Whether a later attempt may succeed."""


Response = Heads | Chain | Bodies | Data | Missing | Wait | Refused
