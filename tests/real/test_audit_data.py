"""A prober reads other members' rows through a node's feed, whose worker is a real process."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from atoll.node.data.loader import open_samples
from atoll.node.models.catalog import spec_of
from atoll.node.runtime.auditing.equipment import NodeEquipment
from atoll.node.runtime.auditing.model_prober import ModelProber
from atoll.node.runtime.fetching import audit_feed
from atoll.node.runtime.fetching.data_feed import open_feed
from atoll.protocol.audit.prober import Row
from atoll.protocol.base.errors import DataError, NetworkError
from tests.support.patching import override

from ..support.fed_node import FedNode
from .harness import rows_folder, small_manifest

pytestmark = [pytest.mark.real, pytest.mark.long]

UNITS = [500, 20, 501, 23]
ROWS = [Row(0, unit) for unit in UNITS]


def reading(tmp_path, body):
    manifest = small_manifest(rows_folder(tmp_path / "text"))
    session = FedNode("auditor", tmp_path / "state", manifest, 1).session
    session.folder.mkdir()

    async def whole():
        async with open_feed(session, None) as feed:
            feeding = asyncio.create_task(feed.run())
            try:
                equipment = NodeEquipment(session, SimpleNamespace(opened=session.data, feed=feed))
                await body(ModelProber(equipment), session, feed)
            finally:
                feeding.cancel()
                await asyncio.gather(feeding, return_exceptions=True)

    asyncio.run(whole())


def test_a_prober_reads_the_rows_that_a_member_has_trained_on(tmp_path):
    async def body(prober, session, feed):
        rows = await prober._read(ROWS)
        expected = open_samples(session.data, spec_of(session.model)).batch(np.array(UNITS))
        assert np.array_equal(np.concatenate([rows[row].tokens for row in ROWS]), expected.tokens)

    reading(tmp_path, body)


@pytest.mark.parametrize(("fault", "message"), [("fails", "nobody has it"), ("hangs", "have not arrived")])
def test_a_check_without_data_ends_and_is_no_fault_of_the_node(tmp_path, monkeypatch, fault, message):
    async def prepare(part, worker):
        if fault == "hangs":
            await asyncio.Event().wait()
        raise NetworkError("nobody has it")

    async def body(prober, session, feed):
        monkeypatch.setattr(audit_feed, "STALL", 1.0)
        override(feed, "_prepare", prepare)
        feed.on_fault = pytest.fail
        with pytest.raises(DataError, match=message):
            await prober._read(ROWS)

    reading(tmp_path, body)
