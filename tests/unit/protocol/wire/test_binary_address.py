"""Multiaddresses in binary, as the p2p daemon gets them: whatever a peer may be told to dial has such a form."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from atoll.protocol.libp2p.daemon.hivemind_import import Multiaddr as HivemindMultiaddr
from atoll.protocol.libp2p.daemon.p2pd import multiaddr_bytes
from atoll.protocol.wire.address import Multiaddr, is_multiaddr
from atoll.protocol.wire.identity import base58_encode, peer_id_of

PEER = peer_id_of(bytes(range(32)))
RSA = base58_encode(b"\x12\x20" + bytes(range(32)))

LABELS = st.one_of(
    st.text("aZ09_-", min_size=1, max_size=12),
    st.sampled_from(["p2p", "tcp", "p2p-circuit", "xn--bcher-kva", "xn--", "ab--cd", "0"]),
    st.text(max_size=4),
)
HOSTS = st.one_of(
    st.ip_addresses(v=4).map(lambda ip: f"/ip4/{ip}"),
    st.ip_addresses(v=6).map(lambda ip: f"/ip6/{ip}"),
    st.sampled_from(["/ip6/::ffff:1.2.3.4", "/ip6/1::", "/ip6/0:0:0:0:0:0:0:1"]),
    st.tuples(st.sampled_from(["dns", "dns4", "dns6"]), st.lists(LABELS, min_size=1, max_size=4)).map(
        lambda parts: f"/{parts[0]}/{'.'.join(parts[1])}"
    ),
)
WAYS = st.sampled_from(["/tcp/5", "/tcp/65535/ws", "/tcp/1/wss", "/tcp/1/tls/ws", "/udp/1/quic", "/udp/7/quic-v1"])
ENDS = st.sampled_from(["", f"/p2p/{PEER}", f"/p2p/{RSA}/p2p-circuit", f"/p2p/{RSA}/p2p-circuit/p2p/{PEER}"])


@given(HOSTS, WAYS, ENDS)
@example("/dns4/_x", "/tcp/5", "")
@example("/dns4/p2p", "/tcp/5", f"/p2p/{PEER}")
@example("/dns/host.", "/tcp/5", "")
def test_what_is_accepted_can_be_dialled(host: str, way: str, end: str) -> None:
    address = host + way + end
    if not is_multiaddr(address):
        return
    binary = multiaddr_bytes(address)
    alone = str(Multiaddr.parse(host + way))
    assert binary.startswith(HivemindMultiaddr(alone).to_bytes())
    assert (len(binary) > len(HivemindMultiaddr(alone).to_bytes())) is bool(end)


@pytest.mark.parametrize("host", ["boot", "p2p", "tcp", "a.p2p", "xn--bcher-kva.example", "A-1.example.org."])
def test_host_names_that_are_common_or_odd_are_accepted(host: str) -> None:
    """Else the property above could hold for nothing."""
    assert multiaddr_bytes(f"/dns4/{host}/tcp/5").startswith(b"\x36" + bytes([len(host)]) + host.lower().encode())
    assert is_multiaddr(f"/dns4/{host}/tcp/5/p2p/{PEER}")
