"""What one peer's calls may cost another."""

from atoll.protocol.libp2p.dht import rate_limit as allowance
from atoll.protocol.libp2p.dht.messages import MAX_SUBKEYS, MAX_VALUE
from atoll.protocol.libp2p.dht.rate_limit import Allowance
from atoll.protocol.libp2p.dht.rpc import BURST, BYTES_A_CALL, RATE
from atoll.protocol.wire.transport import PeerId

A, B = PeerId("a"), PeerId("b")


def test_a_peer_that_asks_too_much_waits_and_others_do_not() -> None:
    owed = Allowance(burst=10, rate=2)
    assert sum(owed.take(A, 1, 0.0) for _ in range(50)) == 10
    assert owed.take(B, 1, 0.0)
    assert sum(owed.take(A, 1, 3.0) for _ in range(50)) == 6
    owed.charge(B, 100, 0.0)
    assert not owed.take(B, 1, 40.0)
    assert owed.take(B, 1, 50.0)


def test_memory_is_bounded() -> None:
    owed = Allowance(burst=1, rate=1)
    for index in range(2 * allowance.TRACKED):
        assert owed.take(PeerId(str(index)), 1, 0.0)
    assert len(owed._owed) == allowance.TRACKED


def test_a_newcomer_to_the_largest_run_reads_all_of_it_again_and_again() -> None:
    """With four full keys in two calls, at the intervals of the directory, beside its pings and stores each second."""
    owed = Allowance(BURST, RATE)
    size = MAX_SUBKEYS * (MAX_VALUE // 2 + 70)  # records have some 600 bytes
    reads = {0, 1, 3, 7, 15, 31, 63}
    for second in range(100):
        assert owed.take(A, 1, second)
        assert owed.take(A, 1, second)
        for _ in range(2 if second in reads else 0):
            assert owed.take(A, 1, second)
            owed.charge(A, 2 * size / BYTES_A_CALL, second)
