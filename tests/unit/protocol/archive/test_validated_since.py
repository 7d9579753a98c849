"""Losses before and after an upgrade are comparable only if the validation set is the same."""

import msgspec
import pytest

from atoll.protocol.archive.results import validated_since
from atoll.protocol.rules import history
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase, base_at
from atoll.protocol.wire.messages import GENESIS
from tests.simulated.swarm import manifest
from tests.simulated.tickets import OWNER


@pytest.mark.parametrize(("retired", "since"), [({"sampling": 3, "reader": 5}, 0), ({}, 5)])
def test_an_upgrade_restarts_the_losses_only_if_it_changes_the_validation_set(retired, since):
    old = manifest().replace(protocol=12, data={"source": "text", "path": "text", **retired}).sign(OWNER)
    first = Phase.first_of(old)
    new = Manifest.from_dict(history.upgraded(old.model_dump(exclude={"owner", "signature"})))
    head = msgspec.structs.replace(GENESIS, height=5, outer_step=4)
    transition = first.next_transition("set", [base_at(old, head, bytes(32), 0, 0)], now=0, settings=new)
    assert validated_since(first.followed_by(transition, bytes(32)), 8) == since
