"""The trainer of an audit, as a real process that reads sharded data through a node's feed."""

import asyncio
import os
import signal

import numpy as np
import pytest

from atoll.node.data.loader import open_samples
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig
from atoll.node.runtime.auditing import replay_trainer
from atoll.node.runtime.auditing.replay_trainer import Device, open_replay_trainer
from atoll.node.runtime.fetching.data_feed import open_feed
from atoll.node.training.learner import Learner
from atoll.protocol.base.errors import DataError, NetworkError
from atoll.protocol.wire.messages import Span

from ...support.fed_node import FedNode
from ..harness import rows_folder, small_manifest

pytestmark = [pytest.mark.real, pytest.mark.long]

SPANS = [Span(500, 4), Span(20, 6)]
BATCHES = [500, 501, 502], [503, 20, 21], [22, 23, 24, 25]


def replaying(tmp_path, body):
    manifest = small_manifest(rows_folder(tmp_path / "text"))
    session = FedNode("auditor", tmp_path / "state", manifest, 1).session
    session.folder.mkdir()

    async def whole():
        async with open_feed(session, [], None) as feed:
            feeding = asyncio.create_task(feed.run())
            try:
                async with open_replay_trainer(
                    manifest, session.data, feed, Device("cpu", 1), session.folder
                ) as trainer:
                    await body(trainer, session, feed)
            finally:
                feeding.cancel()
                await asyncio.gather(feeding, return_exceptions=True)

    asyncio.run(whole())


def test_a_replay_takes_exactly_the_stated_steps_even_if_its_child_dies(tmp_path):
    async def body(trainer, session, feed):
        spec, manifest = spec_of(session.model), session.manifest
        start = spec.initial()
        expected = start.copy()
        inner = InnerConfig.from_table(manifest.inner)
        samples = open_samples(session.data, spec)
        learner = Learner(
            session.model, inner, manifest.round.inner_steps, manifest.budget.rounds, samples, expected, device="cpu"
        )

        def assert_next_round(found, outer_step):
            for number, units in enumerate(BATCHES):
                learner.step(np.array(units), outer_step, number)
            assert np.linalg.norm(found - expected) < 0.01 * np.linalg.norm(start - expected)

        await trainer.train(start, [Span(0, 7)], 2, 3)  # It must leave no trace.
        assert_next_round(await trainer.train(start, SPANS, 3, 3), 3)
        assert_next_round(await trainer.train(None, SPANS, 3, 4), 4)
        os.kill(trainer._process.pid, signal.SIGKILL)
        assert_next_round(await trainer.train(None, SPANS, 3, 5), 5)

    replaying(tmp_path, body)


@pytest.mark.parametrize(("fault", "message"), [("fails", "nobody has it"), ("hangs", "have not arrived")])
def test_a_replay_without_data_ends_and_is_no_fault_of_the_node(tmp_path, monkeypatch, fault, message):
    async def prepare(part, worker):
        if fault == "hangs":
            await asyncio.Event().wait()
        raise NetworkError("nobody has it")

    async def body(trainer, session, feed):
        monkeypatch.setattr(replay_trainer, "STALL", 1.0)
        feed._prepare = prepare
        feed.on_fault = pytest.fail
        with pytest.raises(DataError, match=message):
            await trainer.train(spec_of(session.model).initial(), SPANS, 3, 0)

    replaying(tmp_path, body)
