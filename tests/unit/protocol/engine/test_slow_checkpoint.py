"""A checkpoint of 80 kB in ten blobs arrives at one blob in 10 s. The failure timeout is 5 s."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from atoll.protocol.base.errors import TransportError
from atoll.protocol.engine.peer_parts.plan_download import PlanDownload
from atoll.protocol.sim.loop import run


def seconds_of_attempts(download_rate, ahead):
    fetcher = Mock(blobs=0)

    async def download(*_):
        while fetcher.blobs < 10:
            await asyncio.sleep(10)
            fetcher.blobs += 1

    fetcher.download = download
    context = Mock(fetcher=fetcher, silence=5.0, layout=Mock(parameters=10_000), rates=Mock(download=download_rate))
    context.messenger.failing = lambda peer: peer == "gone"
    context.guide.newest = None
    downloads = PlanDownload(context, Mock(ahead=dict.fromkeys(ahead)))

    async def main():
        now, seconds = asyncio.get_running_loop().time, []
        while fetcher.blobs < 10:
            began = now()
            with contextlib.suppress(TransportError):
                await downloads._fetch_checkpoint(Mock(offered={"donor": None}), Mock(hashes=bytes(320)), {})
            seconds.append(now() - began)
        return seconds

    return run(main())


def test_it_is_given_up_with_growing_patience_if_another_peer_is_ahead():
    assert seconds_of_attempts(1e6, ["donor", "new"])[:2] == pytest.approx([20, 40])


@pytest.mark.parametrize(
    ("download_rate", "ahead"),
    [(1e6, ["donor"]), (1e6, ["donor", "gone"]), (2e3, ["donor", "new"]), (0.0, ["donor", "new"])],
    ids=["nobody else", "nobody within reach", "our own link is slow", "our link is unknown"],
)
def test_otherwise_it_is_completed(download_rate, ahead):
    assert seconds_of_attempts(download_rate, ahead) == pytest.approx([100])
