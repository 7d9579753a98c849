"""What a lane does with a step whose values are not finite."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from atoll.protocol.base.errors import NonFinite, Overflow
from atoll.protocol.pipeline.compute import Compute
from atoll.protocol.pipeline.frames import Cancel, Forward
from atoll.protocol.pipeline.lane import Side
from atoll.protocol.pipeline.steps import Steps
from atoll.protocol.rules.stages import StepShape


def member(stage, error, method):
    """Return the steps of one of two stages whose ``method`` fails, and the frames that it sends."""
    compute, sent = mock.AsyncMock(Compute, shape=StepShape(1, 1, 4, 2, 16)), []
    compute.read.return_value = [bytes(16)]
    getattr(compute, method).side_effect = error("too large")
    links = {Side.EARLIER if stage else Side.LATER: SimpleNamespace(send=sent.append)}
    return Steps(SimpleNamespace(stage=stage, count=2, links=links), compute, 1, lambda: 0.0, lambda: None), sent


@pytest.mark.parametrize("error", [NonFinite, Overflow])
def test_a_step_that_overflows_in_float16_is_repeated_instead_of_skipped(error):
    async def main():
        for method in ("score", "summarise"):
            last, sent = member(1, error, method)
            last.receive(Side.EARLIER, Forward(1, 0, 4, bytes(16), b""))
            await last.next_work(may_begin=True)()
            assert sent == [Cancel(1, is_non_finite=error is NonFinite)]
        first, _ = member(0, error, "forward")
        await first.begin([0])
        await first.next_work(may_begin=True)()
        assert not first.is_running
        assert (first.decision is None) == (error is Overflow)

    asyncio.run(main())
