"""What a local swarm does differently if its model has pipeline stages."""

from dataclasses import replace
from pathlib import Path

from atoll.node.models import export as checkpoints
from atoll.organiser.exports.saved_weights import read_weights
from atoll.protocol.base.errors import StateError, UsageError

from .budget import Costs

LANES = 2
"""The number of lanes if the user gives no number of nodes."""
OVERHEAD = 1.6
"""How much more CPU time a step takes in a lane than in one process, mostly because micro-batches are small."""


def lanes_of(nodes: int, stages: int) -> int:
    """Return how many lanes these nodes make. Raises :class:`UsageError` if they are too few for one."""
    if nodes < stages:
        raise UsageError(
            f"a lane needs {stages} nodes, one for each stage, and --nodes is {nodes}; start at least {stages} nodes, "
            "or choose fewer stages"
        )
    return nodes // stages


def lane_costs(costs: Costs, stages: int) -> Costs:
    """Return the costs of a lane, given those of a node with the whole model."""
    if stages == 1:
        return costs
    return replace(
        costs, step=OVERHEAD * costs.step, node_start=stages * costs.node_start, round_cpu=stages * costs.round_cpu
    )


def join_checkpoint(out: Path) -> Path | None:
    """Join the stages in the swarm's state folders into ``out/checkpoint``. Returns None if they share no step."""
    try:
        found = read_weights(out)
    except StateError:
        return None
    return checkpoints.save(out / "checkpoint", found.params, found.metadata, provenance=found.provenance)
