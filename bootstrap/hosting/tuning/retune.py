"""The process that makes one of a server's changes, so that the server does not keep its memory or its connections.

Its arguments are ``@FILE`` with the run's address, the server's ``identity.key``, and a :class:`.tuner.Request` as
JSON. It prints a :class:`.tuner.Outcome`.
"""

import sys
from pathlib import Path

import msgspec

from atoll.node.lookup.run_client import RunClient
from atoll.organiser.steering.live_run import Steering
from atoll.organiser.steering.permission import tune_as_server
from atoll.protocol.base.disk import temporary_folder
from atoll.protocol.base.errors import AtollError, ManifestError
from atoll.protocol.base.shutdown import run_to_end
from atoll.protocol.wire.address import RunAddress, read_address
from atoll.protocol.wire.identity import Signer, load_identity

from .tuner import Outcome, Request

TIMEOUT = 60.0


async def apply(steering: Steering, server: Signer, request: Request) -> Outcome:
    """Make a change, unless the run has left the phase for which it was advised."""
    try:
        await tune_as_server(steering, server, request.phase, request.values, request.reason)
    except ManifestError as error:
        return Outcome("refused", str(error))
    except AtollError as error:
        return Outcome("failed", str(error))
    return Outcome("applied")


async def _run(named_address: str, key: Path, request: Request, folder: Path) -> int:
    try:
        address = RunAddress.parse(read_address(named_address))
        server = load_identity(key)
        client = await RunClient.open(address, folder, TIMEOUT, quiet=True)
        try:
            steering = Steering(client, address, server, await client.phases(TIMEOUT), folder, TIMEOUT)
            outcome = await apply(steering, server, request)
        finally:
            await client.close()
    except AtollError as error:
        outcome = Outcome("failed", str(error))
    print(msgspec.json.encode(outcome).decode(), flush=True)
    return 0


def main() -> int:
    address, key, request = sys.argv[1:]
    with temporary_folder("atoll-tune-") as folder:
        return run_to_end(_run(address, Path(key), msgspec.json.decode(request, type=Request), folder))


if __name__ == "__main__":
    sys.exit(main())
