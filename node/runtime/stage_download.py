"""Downloads the whole model of a running run with stages, at one outer step."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

from atoll.node.models.export import Checkpoint, Metadata, Provenance
from atoll.protocol.base.errors import NetworkError
from atoll.protocol.pipeline.census import Census, take_census
from atoll.protocol.pipeline.whole import WholeModel
from atoll.protocol.wire.transport import PeerId

from .session import Session
from .stage_follower import StageFollower, open_stages


async def download_stages(session: Session, bootstrap: Sequence[PeerId], timeout: float) -> Checkpoint:
    """Return the weights at the newest outer step that all stages advertise, or at a later one.

    Raises:
        NetworkError: Nothing has arrived for ``timeout`` seconds.
    """
    transport, manifest = session.transport, session.manifest
    census = await take_census(transport, session.signer, manifest)
    target = max(min(map(census.outer_step, census.stages)), 1)
    result: asyncio.Future[WholeModel] = asyncio.get_running_loop().create_future()
    progressed_at = transport.now()

    async def on_model(whole: WholeModel) -> None:
        if not result.done():
            result.set_result(whole)

    def on_event(stage: int, event: str, /, **fields: Any) -> None:
        nonlocal progressed_at
        if event in ("transfer", "commit", "resync"):
            progressed_at = transport.now()
        stages[stage].event(event, **fields)

    async with open_stages(session, bootstrap, timeout) as stages:
        follower = StageFollower(session, stages, lambda step: step >= target and not result.done(), on_model)
        peers = [
            follower.make_peer(stage, "export", reachable=False, events=partial(on_event, stage), linger=float("inf"))
            for stage in census.stages
        ]
        running = [asyncio.create_task(peer.run()) for peer in peers]
        try:
            while not result.done():
                either: list[asyncio.Future[Any]] = [result, *running]
                for ended in (await asyncio.wait(either, timeout=1.0, return_when=asyncio.FIRST_COMPLETED))[0]:
                    ended.result()
                if not result.done() and transport.now() - progressed_at > timeout:
                    raise _stalled(census, [peer.head.outer_step for peer in peers], timeout)
        finally:
            for peer in peers:
                peer.stop()
            await asyncio.gather(*running, return_exceptions=True)
    whole = result.result()
    contributors = {record.peer: record.name for records in census.records for record in records if record.tokens}
    provenance = Provenance(whole.commits, dict(manifest.data), contributors)
    return Checkpoint(
        whole.params, session.model, Metadata.at(manifest, whole.position, whole.digest.hex()), provenance
    )


def _stalled(census: Census, steps: Sequence[int], timeout: float) -> NetworkError:
    causes = "".join(f"; {problem}" for problem in census.problems())
    return NetworkError(
        f"the stages have shared no trained outer step for {timeout:.0f} s, and are at {', '.join(map(str, steps))}"
        f"{causes}. Try again after the next round, or export an archive's state folder"
    )
