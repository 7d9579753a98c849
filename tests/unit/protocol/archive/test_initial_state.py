"""From which peer an archive fetches the initial state."""

import asyncio
import random
from unittest.mock import AsyncMock, Mock

import pytest

from atoll.protocol.archive import archive
from tests.support.patching import override


@pytest.mark.parametrize(
    ("uploads", "donor"),
    [
        pytest.param({"slow": 1e4, "fast": 1e7}, "fast", id="the faster uplink"),
        pytest.param({"slow": 1e4, "unmeasured": 0.0}, "unmeasured", id="one that has not been found slow"),
        pytest.param({"slow": 1e4, "unreachable": 1e7}, "slow", id="one that can be reached"),
    ],
)
def test_the_uplink_counts_for_more_than_the_newest_head(uploads, donor):
    records = {peer: Mock(upload=upload, head=Mock(height=9)) for peer, upload in uploads.items()}
    records["slow"].head.height = 10
    empty_archive = Mock(records=records, _transport=Mock(random=random.Random(0), offload=AsyncMock()))
    empty_archive.peer.messenger.failing = lambda peer: peer == "unreachable"
    override(empty_archive, "_donors", lambda: archive.Archive._donors(empty_archive))
    empty_archive._fetch_initial = AsyncMock()

    asyncio.run(archive.Archive._look_for_state(empty_archive))
    (donors,) = empty_archive._fetch_initial.await_args.args
    assert donors[0] == donor
