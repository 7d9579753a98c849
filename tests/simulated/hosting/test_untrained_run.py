"""A server's word on whether its run has trained anything, which `atoll export` and `atoll generate` ask for."""

import asyncio

import pytest

from atoll.node.runtime.remote_weights import _is_untrained
from atoll.protocol.chains.census import take_census

from ..steered import SIGNER
from ..support.served_run import ServedRun
from ..support.threads import no_threads  # noqa: F401


@pytest.mark.slow_after(2)
def test_a_server_without_nodes_confirms_that_nothing_is_trained(tmp_path):
    run = ServedRun(tmp_path, nodes=0)

    async def main():
        await asyncio.sleep(5)
        early = await run.visit(lambda transport: take_census(transport, SIGNER, run.manifest))
        assert await run.visit(lambda transport: _is_untrained(transport, early))
        run.add("p0")
        run.add("p1")
        await run.train(2)
        assert not await run.visit(lambda transport: _is_untrained(transport, early))  # These records now lag.

    run.play(main)
