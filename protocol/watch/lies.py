"""The proofs of lies in a state folder, and the asking side of ``proofs/1`` (docs/spec/archive.md).

:mod:`atoll.protocol.averaging.proofs` defines a proof, and :mod:`.proof_keeper` collects them.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, cast

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved, TransportError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.box import box_of_member
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Natural, Peer, decode, encode
from atoll.protocol.wire.transport import PeerId, Stream, Transport

PROTOCOL = "proofs/1"
FOLDER = "proofs"
SUFFIX = ".proof"
MAX_PROOFS = 64
"""The most proofs in a folder. It keeps one for each liar."""
MAX_BYTES = 256 << 20
"""The most bytes of all proofs in a folder."""
ROW_LIMIT = 512
PATIENCE = 5.0
"""Seconds for a request and its response."""
PIECE, PIECE_WITHIN = 1 << 18, 60.0
"""The bytes in one frame of a proof, and the seconds that it may take."""


class LieRow(msgspec.Struct, frozen=True):
    """What a proof shows: ``peer`` signed a false average in the round that started from ``outer_step``."""

    peer: Peer
    """The liar, or its box if it is in one."""
    chain: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    """The run id of the phase's or the stage's chain, in hex."""
    phase: Natural
    stage: Natural
    round: Natural
    outer_step: Natural

    @property
    def order(self) -> tuple[int, int, int]:
        """Sorts lies from the earliest to the latest."""
        return self.phase, self.outer_step, self.round


class _Request(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    pass


class GetLies(_Request, frozen=True, tag="lies?"):
    """Requests the rows of all stored proofs."""


class GetProof(_Request, frozen=True, tag="proof?"):
    """Requests the proof against a peer."""

    peer: Peer


class OfferProof(_Request, frozen=True, tag="offer"):
    """Asks whether a proof is wanted. If so, it follows, and the second response says whether it is stored."""

    lie: LieRow


Request = GetLies | GetProof | OfferProof
_Rows = Annotated[list[LieRow], msgspec.Meta(max_length=MAX_PROOFS)]


def chains_of(phases: Iterable[Phase]) -> dict[str, Manifest]:
    """Return the chains of these phases by their run id in hex."""
    return {chain.run_id.hex(): chain for phase in phases for chain in phase.manifest.chains}


def judge(proof: bytes, chain: Manifest, signer: Signer) -> LieRow:
    """Verify a proof. It blocks, and raises :class:`PeerMisbehaved` unless the proof shows a lie in ``chain``."""
    from atoll.protocol.averaging.proofs import Proof, open_proof

    lie = open_proof(proof, chain, signer)
    boxes = {member.peer: box_of_member(member) for member in decode(proof, Proof).roster.members}
    liar = boxes.get(lie.peer, lie.peer)  # A helper is not among the members.
    return LieRow(liar, chain.run_id.hex(), chain.phase, chain.index, lie.round, lie.outer_step)


def confirm(lie: LieRow, proof: bytes, chains: Mapping[str, Manifest], signer: Signer) -> None:
    """Like :func:`judge`, but the proof must show exactly ``lie``."""
    if lie.chain not in chains:
        raise PeerMisbehaved("it belongs to no phase of this run")
    if judge(proof, chains[lie.chain], signer) != lie:
        raise PeerMisbehaved("it proves another lie than its heading specifies")


def earliest(lies: Iterable[LieRow]) -> list[LieRow]:
    """Return each peer's earliest lie, in the order of their occurrence."""
    found: dict[str, LieRow] = {}
    for lie in sorted(lies, key=lambda lie: (lie.order, lie.peer)):
        found.setdefault(lie.peer, lie)
    return list(found.values())


# --- files


def proof_path(folder: Path, peer: str) -> Path:
    """Return the file in a state folder for the proof against ``peer``."""
    return folder / FOLDER / f"{peer}{SUFFIX}"


def proof_paths(folder: Path) -> list[Path]:
    """Return the files of a state folder's proofs."""
    with contextlib.suppress(OSError):
        return sorted(path for path in (folder / FOLDER).glob(f"*{SUFFIX}") if path.is_file())
    return []


def read_proof(path: Path, limit: int = MAX_BYTES) -> tuple[LieRow, bytes]:
    """Return a file's heading, and at most ``limit`` bytes of its proof. Neither is verified.

    Raises:
        OSError: The file cannot be read.
        PeerMisbehaved: Its heading is damaged.
    """
    with path.open("rb") as file:
        try:
            lie = msgspec.json.decode(file.readline(ROW_LIMIT), type=LieRow)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            raise PeerMisbehaved("its heading is damaged") from None
        if path.name != lie.peer + SUFFIX:
            raise PeerMisbehaved("its heading specifies another peer")
        return lie, file.read(min(limit, path.stat().st_size))


def read_lies(folder: Path) -> list[LieRow]:
    """Return the headings of a state folder's proofs, without the damaged ones. The folder may be in use."""
    found = []
    for path in proof_paths(folder):
        with contextlib.suppress(OSError, PeerMisbehaved):
            found.append(read_proof(path, 0)[0])
    return earliest(found)[:MAX_PROOFS]


# --- exchange


async def send_proof(stream: Stream, proof: bytes) -> None:
    """Send a proof in frames of :data:`PIECE` bytes. A shorter one ends it."""
    for at in range(0, len(proof) + 1, PIECE):
        async with asyncio.timeout(PIECE_WITHIN):
            await stream.send(proof[at : at + PIECE])


async def receive_proof(stream: Stream, chain: Manifest) -> bytes:
    """Receive an unverified proof. Raises :class:`TransportError` or :class:`TimeoutError`."""
    from atoll.protocol.averaging.proofs import proof_limit

    pieces, limit = list[bytes](), min(proof_limit(chain), MAX_BYTES)
    while not pieces or len(pieces[-1]) == PIECE:
        if len(pieces) * PIECE > limit:
            raise PeerMisbehaved(f"a proof of more than {limit} bytes", stream.peer)
        async with asyncio.timeout(PIECE_WITHIN):
            pieces.append(await stream.receive(PIECE))
    return b"".join(pieces)


@contextlib.asynccontextmanager
async def requesting(transport: Transport, peer: PeerId, request: Request) -> AsyncIterator[Stream]:
    """Send a request, and yield the stream for the response."""
    stream = await transport.open(peer, PROTOCOL, timeout=PATIENCE)
    try:
        async with asyncio.timeout(PATIENCE):
            await stream.send(encode(request))
        yield stream
    finally:
        await stream.close()


async def lies_by_peer(transport: Transport, peers: Iterable[PeerId]) -> dict[PeerId, list[LieRow]]:
    """Return the lies of which each of ``peers`` says that it has a proof. Those that fail are left out."""
    found: dict[PeerId, list[LieRow]] = {}

    async def ask(peer: PeerId) -> None:
        with contextlib.suppress(TransportError, TimeoutError):
            async with asyncio.timeout(PATIENCE), requesting(transport, peer, GetLies()) as stream:
                found[peer] = decode(await stream.receive(MAX_PROOFS * ROW_LIMIT), cast(Any, _Rows), peer)

    await asyncio.gather(*(ask(peer) for peer in peers if peer != transport.peer_id))
    return found


async def ask_lies(transport: Transport, bootstrap: Iterable[PeerId]) -> list[LieRow]:
    """Return the lies that the bootstrap peers have verified. Their word is taken, so ask no other peers."""
    return earliest(lie for lies in (await lies_by_peer(transport, bootstrap)).values() for lie in lies)
