"""What a volunteer is told when the trainer does not answer."""

import asyncio
from unittest.mock import AsyncMock

from atoll.protocol.base.errors import ResourceError
from atoll.protocol.engine.training.island_control import IslandControl

from .contexts import context_at


def test_a_trainer_that_does_not_answer_is_reported_once_for_each_outage():
    context = context_at(0.0)
    context.lacks = ""
    context.island.freeze = AsyncMock()
    control = IslandControl(context)

    control.warn_of_failed_freeze(ResourceError("it was killed"))
    control.warn_of_failed_freeze(ResourceError("it is being restarted"))
    (warning,) = context.events.call_args_list
    assert "(it was killed)" in warning.kwargs["message"]

    asyncio.run(control.freeze())
    control.warn_of_failed_freeze(ResourceError("it hangs"))
    assert context.events.call_count == 2


def test_a_wait_for_memory_does_not_hide_the_failure_after_it():
    context = context_at(0.0)
    control = IslandControl(context)

    context.lacks = "memory"
    control.warn_of_failed_freeze(ResourceError("it waits for memory"))
    context.lacks = ""
    control.warn_of_failed_freeze(ResourceError("it was killed"))
    (warning,) = context.events.call_args_list
    assert "(it was killed)" in warning.kwargs["message"]
