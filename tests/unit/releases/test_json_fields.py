"""The comparison behind the tests of released JSON fields notices each kind of loss."""

import pytest

from ...releases.json_fields import fields, lost

RELEASED = fields(
    [{"run": "a", "peers": [{"loss": 1.5, "rare": 1}, {"loss": None}], "tokens": {"12D3KooW": {"sum": 4}}}]
)


@pytest.mark.parametrize(
    ("current", "expected"),
    [
        ({"run": "b", "peers": [{"loss": 2, "new": 0}], "tokens": {"12D3KooX": {"sum": 1}}}, []),
        ({"run": None, "peers": [], "tokens": {}}, []),
        ({"peers": [], "tokens": {}}, [".run is gone"]),
        ({"run": 1, "peers": [], "tokens": {}}, [".run is no longer of type string"]),
        ({"run": "a", "peers": [{}], "tokens": {"12D3KooX": {}}}, [".peers[].loss is gone", ".tokens.*.sum is gone"]),
    ],
)
def test_lost_fields_are_named(current, expected):
    assert list(lost(RELEASED, [current])) == expected
