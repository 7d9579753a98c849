"""Keeps, serves and obtains the states from which the phases of one chain start.

Each is a checkpoint that is named by its digest, in a store of its own. It therefore outlives the chain that made it,
and is served with the sync protocol whether or not a chain is running.
"""

from collections.abc import Callable, Collection, Mapping

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging.replica import Replica, rank_in_force
from atoll.protocol.base.errors import CheckpointError, TransportError
from atoll.protocol.chains.transports import ScopedTransport
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.position import Position
from atoll.protocol.storage.checkpoints import blank_state, digest_of
from atoll.protocol.storage.partial_checkpoints import remove_up_to
from atoll.protocol.storage.store import Store
from atoll.protocol.sync.client import ask
from atoll.protocol.sync.fetcher import Fetcher
from atoll.protocol.sync.messages import Data, GetHashes
from atoll.protocol.sync.plan import Start
from atoll.protocol.sync.server import StateServer
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transport import PeerId

from .disks import Disks
from .gossip import PhaseGossip
from .log import FOLDER

Floats = NDArray[np.float32]


def bases_folder(index: int) -> str:
    """Return where a state folder keeps the bases of a chain, as a store whose checkpoints are named by digest."""
    return f"{FOLDER}/bases-{index}"


def _position(digest: bytes) -> Position:
    return Position(Head(digest, 0, 0, 0, 0), 0, 0)


class Bases:
    """The base states of one of ``Manifest.chains``. Methods that are not coroutines block on the disk.

    Args:
        gossip: Gives the transport and the events.
        signer: This peer's identity.
        chain: The chain's manifest in the first phase.
        disks: The state folder.
    """

    def __init__(self, gossip: PhaseGossip, signer: Signer, chain: Manifest, disks: Disks) -> None:
        self._events, self._signer, self._chain = gossip.events, signer, chain
        self._transport = ScopedTransport(gossip.transport, f"base/{chain.index}/")
        self._store = Store(disks.open(bases_folder(chain.index)), chain.run_id, chain.layout, warn=self._warn)
        self.donor = StateServer(
            self._transport,
            self._store,
            warn=self._warn,
            admits=lambda peer: gossip.log.admits(peer, self._transport.passes) or peer == chain.owner,
        )
        self.size = 8 * chain.layout.parameters
        """The bytes of one state."""
        self._told_at = float("-inf")
        self._verified: set[bytes] = set()

    def _warn(self, message: str) -> None:
        self._events("warning", message=message)

    async def close(self) -> None:
        await self._transport.close()
        self._store.close()

    def has(self, digest: bytes) -> bool:
        return self._store.checkpoints.get(digest) is not None

    def verify(self, digest: bytes) -> bool:
        """Return whether a state is stored intact. One that an earlier process wrote is read once to find out."""
        if self.has(digest) and digest not in self._verified:
            self._verified.add(digest)
            return self._store.verify_checkpoint(digest)
        return self.has(digest)

    def save(self, digest: bytes, state: GlobalState) -> bool:
        """Store ``state`` if it has this digest, and return whether it has."""
        if state.digest() != digest:
            return False
        self._store.checkpoints.save(_position(digest), state)
        self._verified.add(digest)
        return True

    def read(self, digest: bytes, store: Store | None = None) -> GlobalState:
        """Read and verify a state, as a temporary copy for ``store``. Raises :class:`CheckpointError`."""
        if (held := self._store.checkpoints.get(digest)) is None:
            raise CheckpointError("the state from which this phase starts is damaged; a restart fetches it again")
        blank = blank_state(self._chain.layout, (store or self._store).vectors, is_temporary=True)
        return self._store.checkpoints.read(held, blank)

    def keep(self, digests: Collection[bytes]) -> None:
        """Remove all other states."""
        self._store.checkpoints.keep(digests)

    def remove(self, digest: bytes) -> None:
        self.keep({held.id for held in self._store.checkpoints.all()} - {digest})

    def bytes_missing(self, digest: bytes) -> int:
        """Return how many bytes a download of this state would still fetch."""
        return self._store.bytes_missing(digest)

    def end_download(self) -> None:
        """Remove what has arrived of an unfinished download."""
        remove_up_to(self._store.disk, 0)

    async def hashes_from(self, peer: PeerId, digest: bytes, patience: float) -> bytes | None:
        """Return the verified blob hashes of a state, or None if the peer does not send them."""
        layout = self._chain.layout
        try:
            found = await ask(
                self._transport, peer, GetHashes(digest), Data, limit=64 * layout.count, patience=patience
            )
        except TransportError:
            return None
        return found.data if digest_of(layout, found.data) == digest else None

    async def download(self, digest: bytes, hashes: Mapping[PeerId, bytes]) -> None:
        """Download a state from the peers that have sent its hashes. Raises TransportError; the next call resumes."""
        if not hashes:
            raise TransportError("no peer that answers has it")
        chain = self._chain
        fetcher = Fetcher(
            self._transport, chain, chain.layout, self._signer, report=self._events.refuse, progress=self.on_progress
        )
        await fetcher.download(Start(_position(digest), digest, next(iter(hashes.values())), list(hashes)), self._store)

    def on_progress(self, done: int, total: int) -> None:
        """Report the bytes of a large download, about once a second."""
        now = self._transport.now()
        if total > 1 << 20 and (now - self._told_at > 1.0 or done >= total):
            self._told_at = now
            self._events("transfer", done=done, total=total)


def replay(store: Store, chain: Manifest, head: Head, initial: Callable[[], GlobalState]) -> GlobalState | None:
    """Rebuild the state at ``head`` from a chain's store, or return None. The caller checks the digest.

    Raises:
        AtollError: The store is damaged, or the chain's initial state is needed and cannot be built.
    """
    loaded = store.load(head.id, is_temporary=True)
    if loaded is None:
        return None
    state = loaded.state if loaded.state is not None else initial()
    rank = rank_in_force(chain, chain.layout, state, loaded.position)
    replica = Replica(chain, chain.layout, get_codec(chain.codec.format), state, loaded.position, rank=rank)
    for entry in loaded.replay:
        if (commit := store.commit(entry.id)) is None:
            return None
        replica.apply(commit.body, entry.id, store.chunks(entry.id))
    return replica.state
