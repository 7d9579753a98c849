"""The client side of the sync protocol: sending requests, awaiting responses and fetching the manifest."""

import asyncio
import contextlib
from collections.abc import Callable, Sequence

from atoll.protocol.base.errors import (
    AtollError,
    Fault,
    NetworkError,
    PeerMisbehaved,
    PeerSlow,
    TicketRefused,
    TransportError,
    WrongRun,
)
from atoll.protocol.base.printable import printable
from atoll.protocol.membership.first_claim import show_first_claim
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_file import MAX_MANIFEST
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
"""Minimum rate in bytes per second. A serving peer that is slower is dropped."""
WINDOW = 8
"""Number of outstanding requests in :func:`ask_many`."""
_MANIFEST_AGAIN = 2.0
"""Seconds between two attempts to fetch the manifest."""


class Declined(TransportError):
    """A well-behaved peer does not serve the request. If ``retry`` is true, a later attempt may succeed."""

    fault = Fault.SLOW

    def __init__(self, message: str, *, retry: bool = False, is_missing: bool = False) -> None:
        super().__init__(message)
        self.retry = retry
        self.is_missing = is_missing
        """Whether the peer would serve the item, but does not have it."""


async def receive_response(
    transport: Transport, stream: Stream, limit: int, patience: float
) -> Heads | Chain | Bodies | Data | Missing:
    """Receive the next response, skipping :class:`Wait` messages.

    Args:
        transport: The network.
        stream: The stream to the serving peer.
        limit: Maximum bytes of data in the response.
        patience: Seconds without a byte after which the peer counts as silent. An overall time limit also ends a
            response that trickles or is delayed forever.

    Raises:
        Declined: The peer refuses the request.
        TransportError: The peer is silent or too slow, or violates the protocol.
    """
    began = transport.now()
    longest = 4 * patience + limit / SLOWEST
    while True:
        # A read cannot be cancelled and restarted safely, so it runs as a task while we watch the clock.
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
            # Await the task even if it is done, because it may have failed just as we were cancelled.
            await asyncio.gather(reading, return_exceptions=True)
        response: Response = decode(reading.result(), Response, stream.peer)  # type: ignore[arg-type]
        if isinstance(response, Refused):
            raise Declined(f"{stream.peer} refuses: {printable(response.reason)}", retry=response.retry)
        if not isinstance(response, Wait):
            return response


async def send_request(stream: Stream, request: Request | GetManifest, patience: float) -> None:
    """Send a request. Raises :class:`PeerSlow` if the peer does not accept it within ``patience`` seconds."""
    try:
        async with asyncio.timeout(patience):
            await stream.send(encode(request))
    except TimeoutError:
        raise PeerSlow(f"{stream.peer} does not accept requests") from None


async def ask[T](
    transport: Transport,
    peer: PeerId,
    request: Request | GetManifest,
    kind: type[T],
    *,
    limit: int,
    patience: float,
    protocol: str = PROTOCOL,
) -> T:
    """Send one request on a new stream, and return the response.

    Raises:
        PeerMisbehaved: The response is not of type ``kind``.
        TransportError: The request failed or was declined.
    """
    stream = await transport.open(peer, protocol, timeout=patience)
    try:
        await send_request(stream, request, patience)
        return expect(await receive_response(transport, stream, limit, patience), kind, peer)
    finally:
        await stream.close()


async def ask_many(
    transport: Transport,
    peer: PeerId,
    requests: Sequence[Request],
    on_data: Callable[[int, bytes], None],
    *,
    limit: int,
    patience: float,
    protocol: str = PROTOCOL,
) -> None:
    """Send requests on one stream, and call ``on_data`` in a worker thread with the index and data of each response.

    Raises:
        TransportError: A request failed or was declined.
    """
    stream = await transport.open(peer, protocol, timeout=patience)
    try:
        for request in requests[:WINDOW]:
            await send_request(stream, request, patience)
        for at in range(len(requests)):
            found = expect(await receive_response(transport, stream, limit, patience), Data, peer)
            if at + WINDOW < len(requests):
                await send_request(stream, requests[at + WINDOW], patience)
            await transport.offload(on_data, at, found.data)
    finally:
        await stream.close()


def expect[T](response: object, kind: type[T], peer: PeerId) -> T:
    """Return ``response`` if it is of type ``kind``.

    Raises:
        Declined: The response is :class:`Missing`.
        PeerMisbehaved: The response has any other type.
    """
    if isinstance(response, kind):
        return response
    if isinstance(response, Missing):
        raise Declined(f"{peer} does not have it", is_missing=True)
    raise PeerMisbehaved(f"{type(response).__name__} instead of {kind.__name__}", peer)


async def fetch_manifest(transport: Transport, peer: PeerId, run_id: bytes, *, timeout: float = 10.0) -> bytes:
    """Fetch a run's signed manifest from one peer, check its run id and signature, and return the TOML.

    Raises:
        TransportError: The peer does not answer.
        WrongRun: The peer serves another run.
        ManifestError: The response is not a valid signed manifest.
        VersionError: The run uses an unsupported protocol version.
    """
    data = await ask(
        transport, peer, GetManifest(), Data, limit=MAX_MANIFEST, patience=timeout, protocol=MANIFEST_PROTOCOL
    )
    manifest = Manifest.from_toml(data.data)
    if manifest.run_id != run_id:
        raise WrongRun(
            f"{peer} serves run {manifest.run_id.hex()[:12]} ({manifest.name}), the address specifies run "
            f"{run_id.hex()[:12]}; ask for the current address of the run"
        )
    manifest.check_signature()
    return data.data


async def _fetch_as_guest(
    transport: Transport, peer: PeerId, run: RunAddress, timeout: float, box_pass: bytes
) -> bytes:
    """Do :func:`fetch_manifest`, and show the address's ticket if a private run asks for that."""
    try:
        return await fetch_manifest(transport, peer, run.run_id, timeout=timeout)
    except Declined as error:
        if not error.is_missing:
            raise
    await show_first_claim(transport, peer, run, timeout, box_pass)
    return await fetch_manifest(transport, peer, run.run_id, timeout=timeout)


async def manifest_of(
    transport: Transport, run: RunAddress, timeout: float, others: Sequence[PeerId] = (), box_pass: bytes = b""
) -> Manifest:
    """Fetch the signed manifest of a run from the first peer that serves it.

    The manifest must hash to the run id, so any peer is a safe source.

    Args:
        transport: The network.
        run: The run's address, whose peers are tried first.
        timeout: Seconds to wait for each peer, capped at 20.
        others: Further peers to try.
        box_pass: What a further node of a box shows to a private run.

    Raises:
        WrongRun: All peers of the address serve another run.
        TicketRefused: The run is private, and the address has no valid ticket.
        NetworkError: No peer served the manifest.
    """
    reasons: list[str] = []
    wrong: WrongRun | None = None
    for peer in sorted(run.peer_ids, key=lambda peer: peer not in transport.contacts()):  # One may be down.
        try:
            return Manifest.from_toml(await _fetch_as_guest(transport, peer, run, min(timeout, 20.0), box_pass))
        except TicketRefused:
            raise
        except WrongRun as error:
            wrong = error  # the next peer may still serve the right run
        except NetworkError as error:
            reasons.append(str(error))
    for peer in others:
        # The address does not vouch for these peers, so their errors say nothing about the run.
        with contextlib.suppress(AtollError):
            return Manifest.from_toml(await _fetch_as_guest(transport, peer, run, min(timeout, 20.0), box_pass))
    if wrong is not None and not reasons:
        raise wrong
    reasons += [str(wrong)] if wrong is not None else []
    raise NetworkError(f"no peer of the address gave the run's manifest: {'; '.join(reasons)}")


async def wait_for_manifest(transport: Transport, run: RunAddress, timeout: float, box_pass: bytes = b"") -> Manifest:
    """Repeat :func:`manifest_of` for ``timeout`` seconds, because a peer may be starting, slow or briefly cut off.

    Raises:
        WrongRun: All peers of the address serve another run. That is not tried again.
        NetworkError: No peer served the manifest in time.
    """
    deadline = transport.now() + timeout
    while True:
        try:
            return await manifest_of(transport, run, timeout, box_pass=box_pass)
        except NetworkError as error:
            if isinstance(error, WrongRun | TicketRefused) or transport.now() + _MANIFEST_AGAIN >= deadline:
                raise
        await asyncio.sleep(_MANIFEST_AGAIN)
