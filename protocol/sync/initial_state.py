"""Transfers a run's initial state to peers that have no model code, as the checkpoint of the genesis head."""

import asyncio
from collections.abc import Callable

import numpy as np
from blake3 import blake3

from atoll.protocol.base.disk import Buffer
from atoll.protocol.base.errors import AtollError, PeerMisbehaved
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.checkpoints import blob_span, digest_of, split
from atoll.protocol.wire.messages import NO_DIGEST
from atoll.protocol.wire.transport import PeerId, Transport

from .client import ask, ask_many
from .messages import PROTOCOL, Data, GetBlob, GetHashes, Missing

KEEP_FOR = 60.0
"""Seconds after the last request for which a built initial state stays in memory."""


class InitialOffer:
    """Answers requests for the initial state. The state is built on demand, and freed when nobody asks any more.

    Args:
        transport: The network.
        build: Builds the state and checks its digest. It is called in a worker thread.
        is_offered: Returns whether the state is served at present. It is called in a worker thread.
    """

    def __init__(self, transport: Transport, build: Callable[[], GlobalState], is_offered: Callable[[], bool]) -> None:
        self._transport = transport
        self._build = build
        self._is_offered = is_offered
        self._state: GlobalState | None = None
        self._building = asyncio.Lock()
        self._expiry: asyncio.TimerHandle | None = None

    async def answer(self, request: GetHashes | GetBlob) -> Data | Missing:
        """Return the blob hashes or one blob."""
        async with self._building:
            state = self._state = self._state or await self._transport.offload(self._built)
        if state is None:
            return Missing()
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry = asyncio.get_running_loop().call_later(KEEP_FOR, self._free)
        if isinstance(request, GetHashes):
            return Data(b"".join(state.hashes()))
        return Data(state.blob(request.index)) if request.index < state.blob_count else Missing()

    def _built(self) -> GlobalState | None:
        try:
            return self._build() if self._is_offered() else None
        except AtollError, OSError:
            return None

    def _free(self) -> None:
        self._state = None


class InitialBlobs:
    """Receives the initial state in memory. In the first phase the momentum is zero, so only the weights are needed."""

    def __init__(self, manifest: Manifest) -> None:
        layout = manifest.layout
        self.state = GlobalState.fresh(layout, np.empty(layout.parameters, np.float32))
        self.needed = range(0, self.state.blob_count, 1 if manifest.phase else 2)
        """The indices of the blobs to fetch."""

    def have(self, index: int) -> bool:
        return index not in self.needed

    def write(self, index: int, blob: Buffer) -> None:
        self.state.set_blob(index, blob)


def _patience(manifest: Manifest) -> float:
    return max(2 * manifest.round.silence, 30.0)  # The peer may first have to build the state.


async def fetch_hashes(transport: Transport, manifest: Manifest, peer: PeerId, protocol: str = PROTOCOL) -> bytes:
    """Return the initial state's blob hashes, verified against the manifest. Raises as :func:`fetch_initial` does."""
    layout, patience = manifest.layout, _patience(manifest)
    found = await ask(
        transport, peer, GetHashes(NO_DIGEST), Data, limit=64 * layout.count, patience=patience, protocol=protocol
    )
    if digest_of(layout, found.data).hex() != manifest.state.theta0:
        raise PeerMisbehaved("an initial state that differs from the manifest's", peer)
    return found.data


async def fetch_initial(
    transport: Transport, manifest: Manifest, peer: PeerId, protocol: str = PROTOCOL
) -> GlobalState:
    """Download the initial state from one peer, and verify it against the digest in the manifest.

    Raises:
        TransportError: The peer does not serve the state, fails, or sends another state.
    """
    hashes = split(await fetch_hashes(transport, manifest, peer, protocol))
    blobs = InitialBlobs(manifest)

    def on_blob(at: int, blob: bytes) -> None:
        index = blobs.needed[at]
        if blake3(blob).digest() != hashes[index]:
            raise PeerMisbehaved(f"blob {index} of the initial state does not match its hash", peer)
        blobs.write(index, blob)

    requests = [GetBlob(NO_DIGEST, index) for index in blobs.needed]
    limit = max(blob_span(manifest.layout, index)[1] for index in blobs.needed)
    await ask_many(transport, peer, requests, on_blob, limit=limit, patience=_patience(manifest), protocol=protocol)
    return blobs.state
