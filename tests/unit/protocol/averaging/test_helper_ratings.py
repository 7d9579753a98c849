"""Which helpers a coordinator invites before any of them has reduced. The organiser's servers have capital letters."""

import pytest

from atoll.protocol.averaging.helper_ratings import HelperRatings


@pytest.mark.parametrize(
    ("offered", "invited"),
    [
        pytest.param("xyz", "x", id="only one stranger is on trial"),
        pytest.param("xAyB", "ABx", id="the servers come first"),
        pytest.param("ABCDE", "ABCD", id="at most four"),
        pytest.param("ABCDxy", "ABCx", id="one of the four places is kept for the trial"),
    ],
)
def test_which_helpers_are_invited(offered, invited):
    assert HelperRatings(is_vouched=str.isupper).choose(offered) == list(invited)
