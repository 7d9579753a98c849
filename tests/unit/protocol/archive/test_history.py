"""The thinning of an archive's checkpoints."""

from itertools import pairwise

from atoll.protocol.archive.history import thinned


def test_the_gaps_between_checkpoints_grow_with_their_age():
    kept = set()
    for newest in range(1, 1001):
        kept = thinned([*kept, newest])
        assert {1, newest} <= kept
        assert len(kept) <= newest.bit_length() + 1
        assert all(high - low <= 2 * (newest - high + 1) for low, high in pairwise(sorted(kept)))
    assert len(kept) == 11
