"""What ``--protocol N`` and ``--set protocol=N`` leave of a draft."""

import pytest

from atoll.node.organiser.drafts.protocol_limit import ProtocolLimit
from atoll.node.organiser.drafts.run_settings import RunSettings
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.versions import NEWEST_PROTOCOL


def test_a_newer_choice_does_not_rule_out_the_older_ones_of_its_field():
    assert ProtocolLimit(8).allows("codec.name", "int4")
    assert not ProtocolLimit(8).allows("codec.name", "int2")


def test_only_a_setting_gives_a_run_a_higher_version_than_it_needs():
    manifest = Manifest.make("run", parameters=64, theta0="0" * 64, inner={"decay": "wsd"})
    assert RunSettings.read({"protocol": 5}).limit.apply(manifest, str).protocol == 3
    assert RunSettings.read({}, ["protocol=5"]).limit.apply(manifest, str).protocol == 5
    with pytest.raises(UsageError, match=r"inner\.decay needs protocol 3; leave out that or --protocol 2"):
        ProtocolLimit(2).apply(manifest, str)


@pytest.mark.parametrize(
    ("limit", "fields"),
    [
        (3, {}),
        (4, {"examples": True}),
        (5, {"examples": True, "reader": 2}),
        (6, {"examples": True, "reader": 3}),
        (7, {"examples": True, "reader": 4}),
        (9, {"examples": True, "reader": 4, "sampling": 2}),
        (10, {"examples": True, "reader": 4, "sampling": 3}),
    ],
)
def test_the_data_is_read_in_the_newest_way_that_the_limit_allows(limit, fields):
    assert RunSettings.read({"protocol": limit}).data_fields() == fields


@pytest.mark.parametrize("limit", [0, NEWEST_PROTOCOL + 1])
def test_a_version_that_this_package_does_not_speak_is_refused(limit):
    with pytest.raises(UsageError, match="this atoll speaks versions 1 to"):
        RunSettings.read({"protocol": limit})
