"""What the tests share that upgrade a stored run in the simulation."""

import asyncio

import pytest

from atoll.protocol.wire.identity import Ed25519Signer

from ...simulated.support.threads import no_threads  # noqa: F401


@pytest.fixture(autouse=True)
def no_daemon_threads(monkeypatch, no_threads):  # noqa: F811
    for module in ("organiser.steering.proposer", "bootstrap.peer.sharing", "protocol.watch.credit_keeper"):
        monkeypatch.setattr(f"atoll.{module}.run_in_thread", asyncio.to_thread)


def new_key(number):
    return Ed25519Signer.from_seed(bytes([number + 1]) * 32)
