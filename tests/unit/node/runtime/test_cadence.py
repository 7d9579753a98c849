import pytest

from atoll.node.runtime.cadence import Cadence


@pytest.mark.parametrize(("may_skip", "due"), [(True, [11, 11, 20, 32]), (False, [20])])
def test_a_skipped_multiple_is_made_up_for_once(may_skip, due):
    cadence = Cadence()
    assert [step for step in (7, 9, 11, 11, 12, 20, 21, 32) if cadence.is_due(step, 10, may_skip=may_skip)] == due
