"""The requests, responses and size limits of the sync protocol, as specified in docs/wire/sync.md."""

from __future__ import annotations

from typing import Annotated

import msgspec

from atoll.protocol.wire.anchor import SealedAnchor
from atoll.protocol.wire.messages import Digest, Head, Natural

PROTOCOL = "sync/1"
MANIFEST_PROTOCOL = "manifest/1"
REQUEST_LIMIT = 1024
"""Bytes of the largest request."""
PAGE_COMMITS = 256
"""Commits in one answer, at most."""
PAGE_BYTES = 1 << 20
"""An answer with commits ends with the one that passes this size."""
ENVELOPE = 64
"""Bytes that a response adds to the data it carries, at most."""
MAX_HELD = 64
"""Checkpoints that one peer may say it holds."""


class GetHeads(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="heads?"):
    """What do you have? Answered by :class:`Heads`."""


class GetChain(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="chain?"):
    """The commits from height ``first`` (or as low as the log reaches) up to ``head``. Answered by :class:`Chain`."""

    head: Digest
    first: Natural


class GetHashes(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="hashes?"):
    """The hashes of all blobs of a checkpoint, 32 bytes each, as one :class:`Data`."""

    checkpoint: Digest


class GetBlob(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="blob?"):
    """One blob of a checkpoint, as :class:`Data`."""

    checkpoint: Digest
    index: Natural


class GetChunk(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="chunk?"):
    """An averaged chunk by its hash, as :class:`Data`."""

    hash: Digest


class GetLineage(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="lineage?"):
    """The bodies of a commit and of those before it, down to height ``above`` + 1. Answered by :class:`Bodies`."""

    commit: Digest
    above: Natural


class GetManifest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="manifest?"):
    """The run's signed manifest as TOML, as :class:`Data`. Only under :data:`MANIFEST_PROTOCOL`."""


Request = GetHeads | GetChain | GetHashes | GetBlob | GetChunk | GetLineage


class Heads(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="heads"):
    best: Head
    """The best head whose state can be had from this donor."""
    checkpoints: Annotated[list[Head], msgspec.Meta(max_length=MAX_HELD)]
    """The commits whose checkpoints it holds."""
    anchor: SealedAnchor
    """The organiser's newest anchor that it knows; empty: none."""
    anchored: bool
    """Whether that anchor is behind :attr:`best`."""


class Bodies(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="lineage"):
    bodies: Annotated[list[bytes], msgspec.Meta(max_length=PAGE_COMMITS)]
    """Encoded bodies, each the parent of the one before. When the last is not low enough, ask again from its parent."""


class Chain(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="chain"):
    commits: Annotated[list[bytes], msgspec.Meta(max_length=PAGE_COMMITS)]
    """Encoded commits, by height, without a gap. When the last is not the head, ask again from the next height."""


class Data(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="data"):
    data: bytes


class Missing(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="missing"):
    """What was asked for is not here (any more)."""


class Wait(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="wait"):
    """A sign of life: the answer is still to come."""


class Refused(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="refused"):
    """No answer, and the stream ends: the donor is busy, or does not admit the client."""

    reason: Annotated[str, msgspec.Meta(max_length=200)]
    retry: bool
    """Whether it makes sense to ask again a little later."""


Response = Heads | Chain | Bodies | Data | Missing | Wait | Refused
