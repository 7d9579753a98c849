"""Why a connected bootstrap peer is of no use: only its own answer may blame another run or version."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from atoll.protocol.base.errors import PeerUnreachable, StreamClosed
from atoll.protocol.libp2p.daemon.p2pd import explain, refuses_protocol
from atoll.protocol.libp2p.peers import discovery
from atoll.protocol.libp2p.peers.discovery import BootstrapPeer, Discovery
from atoll.protocol.libp2p.peers.run_handshake import NO_PART, NOT_SERVED, OTHER_RUN, STREAMS, Serves
from atoll.protocol.wire.messages import encode

RUN = "a" * 16
OURS, OTHER = encode(Serves(STREAMS, RUN)), encode(Serves(STREAMS, "b" * 16))
UNKNOWN = PeerUnreachable(explain("protocols not supported: [/atoll/run/1]", "seed"))
RESET = "it does not answer: stream reset"


def connected(answer, pings):
    """Return the discovery of a peer whose seed gives ``answer`` to the handshake, and ``pings`` in turn to pings."""
    is_opened = not isinstance(answer, PeerUnreachable)
    stream = AsyncMock(peer="seed")
    stream.receive.side_effect = answer if isinstance(answer, Exception) else lambda _: answer
    daemon = AsyncMock()
    daemon.open.side_effect = None if is_opened else answer
    supervisor = Mock(current=lambda: daemon, dial=AsyncMock(), up=AsyncMock())
    dht = AsyncMock()
    dht.ping.side_effect = pings
    book = Mock(addresses=lambda _: [])
    found = Discovery(
        supervisor,
        dht,
        book,
        [],
        RUN,
        clock=float,
        is_active=lambda _: False,
        make_stream=lambda *_: stream,
        forwarder=AsyncMock(),
    )
    found._try_ports = AsyncMock(return_value=None)
    return found


def greet(answer, *pings):
    return asyncio.run(connected(answer, pings)._greet(BootstrapPeer("seed", ["/ip4/127.0.0.1/tcp/1"])))


@pytest.mark.parametrize("ping", [RESET, NOT_SERVED])
@pytest.mark.parametrize(
    ("answer", "cause"),
    [
        (TimeoutError(), "too slow"),
        (PeerUnreachable(explain("context deadline exceeded", "seed")), "too slow"),
        (PeerUnreachable(explain("connection reset by peer", "seed")), "connection was lost"),
        (StreamClosed("the stream ended"), "connection was lost"),
        (b"\xc1", "invalid answer"),
    ],
)
def test_a_failed_handshake_is_reported_with_its_cause(answer, cause, ping):
    reason = greet(answer, ping)
    assert cause in reason
    assert "another" not in reason


@pytest.mark.parametrize(
    ("answer", "pings", "expected"),
    [
        (OTHER, [], OTHER_RUN),
        (UNKNOWN, [NOT_SERVED], NOT_SERVED),
        (UNKNOWN, [RESET, RESET], RESET),
        (OURS, [NOT_SERVED], NO_PART),
        (OURS, [RESET, RESET], NO_PART),
    ],
)
def test_a_peers_own_answer_is_reported(answer, pings, expected):
    assert expected in greet(answer, *pings)


@pytest.mark.parametrize(("answer", "pings"), [(TimeoutError(), [None]), (OURS, [RESET, None]), (UNKNOWN, [None])])
def test_a_peer_is_reached_after_a_passing_failure(answer, pings):
    assert greet(answer, *pings) is None


def test_a_slow_bootstrap_peer_is_tried_until_it_answers(monkeypatch):
    async def keep():
        found = connected(TimeoutError(), [RESET, RESET, None])
        found.dht.explore.side_effect = asyncio.CancelledError  # It explores once the peer is reached.
        with pytest.raises(asyncio.CancelledError):
            await found.keep(seed)

    monkeypatch.setattr(discovery, "_SEED_RETRY", (0.0, 0.0))
    seed = BootstrapPeer("seed", ["/ip4/127.0.0.1/tcp/1"])
    asyncio.run(keep())
    assert seed.reason is None


def test_an_error_of_the_system_is_no_refusal():
    assert not refuses_protocol("dial tcp6: address family not supported by protocol")
