"""The process that tries once to upgrade a hosted run, so that the server keeps neither its memory nor the key.

Its arguments are the run's address, the owner's key, the server's folder, and an :class:`.upgrading.Attempt` as JSON.
It prints an :class:`.upgrading.Result`.
"""

import json
import sys
from pathlib import Path

import msgspec

from atoll.organiser.data.row_cache import remembering
from atoll.organiser.steering.live_run import Steering, open_steering
from atoll.organiser.steering.proposal import NothingLeft, Proposal
from atoll.protocol.base.disk import temporary_folder
from atoll.protocol.base.errors import AtollError, DataError, ManifestError, VersionError
from atoll.protocol.base.shutdown import run_to_end

from .folder import HostFolder
from .upgrading import Attempt, Result, why_outdated

TIMEOUT = 60.0
NO_COMMIT = (
    "nobody who answers has a round of it, and nodes that are offline may; start those, or continue without their "
    "work with `atoll run upgrade`"
)
FEW_NODES = (
    "too few nodes confirm its newest state, and those that are offline may be further; start them, or continue "
    "without their work with `atoll run upgrade`"
)
BEHIND_NAT = (
    "too few nodes confirm its newest state, and in a run with an access list those behind NAT cannot be asked, even "
    "if they are online; check the step in the preview of `atoll run upgrade`, and sign it there"
)


async def try_upgrade(steering: Steering, attempt: Attempt) -> Result:
    """Sign what ``atoll run upgrade`` would, unless that needs a person to read its warnings first."""
    has_probed = False
    try:
        if (obstacle := await _probe(steering, attempt)) is not None:
            return obstacle
        has_probed = True
        return await _upgrade(steering, attempt)
    except (NothingLeft, DataError, ManifestError, VersionError) as error:
        return Result("refused", [str(error)])
    except AtollError as error:
        return Result("failed" if has_probed else "waiting", [str(error)])


async def _probe(steering: Steering, attempt: Attempt) -> Result | None:
    """Return why there is nothing to sign now, if so. This downloads no state and reads no data."""
    phase = await steering.look()
    if not why_outdated(phase):
        return Result("done")
    if phase.state != "running":
        return Result("refused", [f"it is {phase.state}; `atoll run resume` upgrades and continues it"])
    bases = await steering.check_unfinished()
    if not phase.needs_upgrade and not _do_nodes_wait(steering, attempt):
        return Result("waiting")
    if not attempt.knows_all_commits and not any(base.head.height for base in bases):
        return Result("waiting", [NO_COMMIT])
    if steering.state_warnings():
        return Result("waiting", [BEHIND_NAT if phase.manifest.access.admit == "list" else FEW_NODES])
    return None


def _do_nodes_wait(steering: Steering, attempt: Attempt) -> bool:
    """Return whether the nodes lack the run's library too. If only the server does, a change would shut them out."""
    servers = {attempt.observer, *steering.bootstrap()}
    waiting = {record.peer for record in steering.records if record.state == "observing"} - servers
    return len(waiting) >= steering.phase.manifest.round.quorum and not steering.can_train()


async def _upgrade(steering: Steering, attempt: Attempt) -> Result:
    if steering.phase.needs_upgrade:
        with remembering():
            proposal = await steering.upgrade([Path(path) for path in attempt.copy])
    else:
        proposal = await steering.move_to_library()
    assert isinstance(proposal, Proposal)
    samples = proposal.describe_samples()
    assert samples is not None
    await steering.carry_out(proposal, 0.0, lambda line: None)
    lines = [
        f"Upgraded the run at outer step {proposal.outer_step}. It keeps its address, weights and credits.",
        f"{samples[0].upper()}{samples[1:]}.",
    ]
    return Result("done", lines, proposal.warnings)


async def _run(address: str, key: Path, folder: HostFolder, attempt: Attempt, scratch: Path) -> int:
    try:
        pinned = [folder.files, folder.uploads]
        async with open_steering(address, key, scratch, TIMEOUT, quiet=True, pinned=pinned) as steering:
            result = await try_upgrade(steering, attempt)
    except AtollError as error:
        result = Result("waiting", [str(error)])
    print(json.dumps(msgspec.to_builtins(result)), flush=True)  # Unlike msgspec, json can hold any path.
    return 0


def main() -> int:
    address, key, state, text = sys.argv[1:]
    attempt = msgspec.convert(json.loads(text), Attempt)
    with temporary_folder("atoll-upgrade-") as scratch:
        return run_to_end(_run(address, Path(key), HostFolder(Path(state)), attempt, scratch))


if __name__ == "__main__":
    sys.exit(main())
