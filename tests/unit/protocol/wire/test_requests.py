"""One request and one reply, on the simulated network."""

import asyncio

import pytest

from atoll.protocol.base.errors import FrameTooLarge, PeerMisbehaved, PeerSlow, StreamClosed
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.requests import anybody, ask, serve_requests
from tests.sim.network import SimNetwork


def exchange(request, *, kind=int, frame=b"\x07", seconds=0, admits=anybody):
    """Return the reply or the type of the error, and the requests that the server saw."""
    network, seen = SimNetwork(latency=0.01), []
    server, client = network.host("server"), network.host("client")

    async def reply(peer, request):
        seen.append((peer, request))
        await asyncio.sleep(seconds)
        return frame

    async def main():
        await server.run(
            lambda transport: serve_requests(transport, "x/1", kind, reply, admits=admits, limit=4, timeout=10)
        )
        return await client.run(asking)

    async def asking(transport):
        try:
            return await ask(transport, server.peer_id, "x/1", request, int, limit=4, timeout=5)
        except (PeerMisbehaved, PeerSlow, StreamClosed) as error:
            return type(error)

    return network.run(main()), seen


@pytest.mark.parametrize(("sent", "kind", "seen"), [(encode(3), int, 3), (b"?", bytes, b"?"), (None, None, None)])
def test_a_request_is_answered(sent, kind, seen):
    assert exchange(sent, kind=kind) == (7, [("sim-client", seen)])


@pytest.mark.parametrize(
    ("sent", "options"), [(encode("x"), {}), (encode(1 << 40), {}), (encode(3), {"admits": lambda peer: False})]
)
def test_a_malformed_large_or_unadmitted_request_is_not_passed_on(sent, options):
    assert exchange(sent, **options) == (StreamClosed, [])


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"frame": None}, StreamClosed),
        ({"frame": encode("x")}, PeerMisbehaved),
        ({"frame": encode(1 << 40)}, FrameTooLarge),
        ({"seconds": 6}, PeerSlow),
    ],
)
def test_a_missing_malformed_large_or_late_reply_is_a_transport_error(options, error):
    assert exchange(encode(3), **options)[0] is error
