"""Says what a node would write to this machine's disk."""

from atoll.node.sizing.writes import DAILY_WRITES, DAY, DiskWrites, Workday, disk_writes, pause_writes
from atoll.protocol.base.units import human_bytes

from .resources import Finding, Needs

CHECK = "disk writes"


def check_writes(needs: Needs, round_seconds: float, keep_every: float | None) -> Finding:
    """Return the finding of ``atoll doctor``, which is a warning above :data:`DAILY_WRITES`.

    Args:
        needs: What :func:`.resources.assess` has found.
        round_seconds: The time from one commit to the next, or 0 if it is unknown.
        keep_every: The node's ``--keep-every``, or None for the default.
    """
    shape, settings = needs.shape, needs.settings
    assert shape is not None
    pause = f"up to {human_bytes(pause_writes(shape, settings))} for each pause"
    if not round_seconds:
        each_round = disk_writes(shape, settings, Workday(DAY, keep_every=0)).total
        message = f"the node writes about {human_bytes(each_round)} a round without the training data, and {pause}"
        return Finding(CHECK, "ok", f"{message}; a day's total is known once the run trains")
    writes = disk_writes(shape, settings, Workday(round_seconds, keep_every=keep_every))
    message = f"the node writes about {human_bytes(writes.total)} a day without the training data, and {pause}"
    if writes.total < DAILY_WRITES:
        return Finding(CHECK, "ok", message)
    return Finding(CHECK, "warning", message, _remedy(writes))


def _remedy(writes: DiskWrites) -> str:
    """Name what would save the most."""
    savings = {
        "with enough free RAM and without --offload disk, the node would not write {}": writes.offloaded,
        "--keep-every 0 would save {}": writes.progress,
        "checkpoints cause {}, and the organiser can raise state.checkpoint_every": writes.checkpoints + writes.exports,
        "the rounds cause {}, and the organiser can make them longer": writes.log + writes.evidence,
    }
    remedy = max(savings, key=savings.__getitem__)
    return remedy.format(f"{human_bytes(savings[remedy])} of that")
