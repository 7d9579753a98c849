"""The client side of the sync protocol: sending requests, awaiting responses and fetching the manifest."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import TypeVar

from atoll.protocol.base.errors import (
    AtollError,
    Fault,
    NetworkError,
    PeerMisbehaved,
    PeerSlow,
    TransportError,
    WrongRun,
)
from atoll.protocol.base.printable import printable
from atoll.protocol.rules.manifest import MAX_MANIFEST, Manifest
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.messages import decode, encode
from atoll.protocol.wire.transport import PeerId, Stream, Transport

from .messages import (
    ENVELOPE,
    MANIFEST_PROTOCOL,
    PROTOCOL,
    REQUEST_LIMIT,
    Bodies,
    Chain,
    Data,
    GetManifest,
    Heads,
    Missing,
    Refused,
    Request,
    Response,
    Wait,
)

SLOWEST = 32e3
"""Bytes per second below which a donor is given up."""
T = TypeVar("T")


class Declined(TransportError):
    """A donor does not give this, or not now; nothing is wrong with it. ``retry``: it may a little later."""

    fault = Fault.SLOW

    def __init__(self, message: str, *, retry: bool = False) -> None:
        super().__init__(message)
        self.retry = retry


async def receive_response(
    transport: Transport, stream: Stream, limit: int, patience: float
) -> Heads | Chain | Bodies | Data | Missing:
    """The next answer. ``limit``: bytes of data in it. ``patience``: seconds without a byte after which a donor counts
    as silent; one that trickles, or announces delays for ever, is given up too.

    Raises :class:`Declined` when the donor refuses, :class:`TransportError` when it is silent or breaks the protocol.
    """
    began = transport.now()
    longest = 4 * patience + limit / SLOWEST
    while True:
        # Reading must not be cancelled and begun again, so the clock is watched beside it.
        reading = asyncio.ensure_future(stream.receive(max(limit + ENVELOPE, REQUEST_LIMIT)))
        try:
            while not reading.done():
                now = transport.now()
                left = min(max(stream.last_heard, began) + patience, began + longest) - now
                if left <= 0:
                    what = "is silent" if now - began < longest else f"took {longest:.0f} s for {limit} bytes"
                    raise PeerSlow(f"{stream.peer} {what}")
                await asyncio.wait([reading], timeout=left)
        finally:
            reading.cancel()
            # Looked at even when it is done: it may have failed at the very moment at which this was cancelled.
            await asyncio.gather(reading, return_exceptions=True)
        response: Response = decode(reading.result(), Response, stream.peer)  # type: ignore[arg-type]
        if isinstance(response, Refused):
            raise Declined(f"{stream.peer} refuses: {printable(response.reason)}", retry=response.retry)
        if not isinstance(response, Wait):
            return response


async def send_request(stream: Stream, request: Request | GetManifest, patience: float) -> None:
    """Send a request; a donor that takes none for so long counts as silent."""
    try:
        async with asyncio.timeout(patience):
            await stream.send(encode(request))
    except TimeoutError:
        raise PeerSlow(f"{stream.peer} takes no requests") from None


async def ask(
    transport: Transport, peer: PeerId, request: Request | GetManifest, kind: type[T], *, limit: int, patience: float,
    protocol: str = PROTOCOL,
) -> T:  # fmt: skip
    """One request on a stream of its own. Raises :class:`TransportError`; :class:`PeerMisbehaved` when the answer is
    of another kind."""
    stream = await transport.open(peer, protocol, timeout=patience)
    try:
        await send_request(stream, request, patience)
        return expect(await receive_response(transport, stream, limit, patience), kind, peer)
    finally:
        await stream.close()


def expect(response: object, kind: type[T], peer: PeerId) -> T:
    """The response, if it is of the expected kind; :class:`Declined` for :class:`Missing`."""
    if isinstance(response, kind):
        return response
    if isinstance(response, Missing):
        raise Declined(f"{peer} does not have it")
    raise PeerMisbehaved(f"{type(response).__name__} in place of {kind.__name__}", peer)


async def fetch_manifest(transport: Transport, peer: PeerId, run_id: bytes, *, timeout: float = 10.0) -> bytes:
    """The signed manifest of a run as TOML, from a peer that is known by address only; signature and run id checked.

    Raises :class:`TransportError` when the peer does not answer, :class:`WrongRun` when it serves another run,
    :class:`~atoll.protocol.base.errors.ManifestError` when what it serves is no valid signed manifest, and
    :class:`~atoll.protocol.base.errors.VersionError` when the run speaks another version of the protocol.
    """
    data = await ask(
        transport, peer, GetManifest(), Data, limit=MAX_MANIFEST, patience=timeout, protocol=MANIFEST_PROTOCOL
    )
    manifest = Manifest.from_toml(data.data)
    if manifest.run_id != run_id:
        raise WrongRun(
            f"{peer} serves run {manifest.run_id.hex()[:12]} ({manifest.name}), the address names run "
            f"{run_id.hex()[:12]}; ask for the current address of the run"
        )
    manifest.check_signature()
    return data.data


async def manifest_of(transport: Transport, run: RunAddress, timeout: float, others: Sequence[PeerId] = ()) -> Manifest:
    """The signed manifest from a peer of the address, or from one of some others, each asked for so many seconds at
    most. Its hash must be the run id, so any peer may give it."""
    reasons: list[str] = []
    wrong: WrongRun | None = None
    for peer in run.peer_ids:
        try:
            return Manifest.from_toml(await fetch_manifest(transport, peer, run.run_id, timeout=min(timeout, 20.0)))
        except WrongRun as error:
            wrong = error  # the next one may be of this run all the same
        except NetworkError as error:
            reasons.append(str(error))
    for peer in others:
        # These are named by nobody but themselves: whatever is wrong with what one gives is wrong with it alone.
        with contextlib.suppress(AtollError):
            return Manifest.from_toml(await fetch_manifest(transport, peer, run.run_id, timeout=min(timeout, 20.0)))
    if wrong is not None and not reasons:
        raise wrong
    reasons += [str(wrong)] if wrong is not None else []
    raise NetworkError(f"no peer of the address gave the run's manifest: {'; '.join(reasons)}")
