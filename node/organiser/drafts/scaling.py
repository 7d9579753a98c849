"""Derives the training settings of a new run from its model size, token budget and number of peers.

docs/reference/planner.md lists the rules with their sources, and says at which sizes they have been checked.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from atoll.node.models.presets import INNER
from atoll.node.sizing.shape import ModelShape
from atoll.protocol.codecs.sparse import KEPT
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import MAX_MEMBERS

TOKENS_PER_PARAMETER = 20
"""The compute-optimal token budget (arXiv:2203.15556). It stands in for a budget that is not given."""
SMALL = 2_000_000
"""The number of parameters below which call overhead, not arithmetic, decides the time of an optimizer step."""
MUON_TOKENS_PER_WIDTH = 32
"""The smallest step with Muon, in tokens per unit of the model's width.

Orthogonalisation costs about 25 × width operations per parameter and a token costs 6, so Muon takes 12 % of the step.
"""
MIN_STEPS = 200
"""A budget is never cut into fewer steps than this just to save optimizer time."""
USEFUL_STEPS = 4000
"""The Step Law was fitted to billions of tokens. With millions, smaller batches that give this many steps do better."""
ROUNDS = 200
MIN_INNER_STEPS, MAX_INNER_STEPS = 10, 100
"""The inner steps are chosen to give :data:`ROUNDS` rounds, within these limits."""
ADAMW_PER_MUON = 0.5
"""The highest rate of the embeddings, norms and head relative to Muon's."""
SEQUENCES_PER_STAGE = 4
"""The smallest batch of a lane, per stage. With it, a stage computes for at most about 80 % of a step."""
MAX_BATCH = 1 << 16
LORA_OUTER_RATE = 1.0
"""Adapters move so slowly that the peers' steps point the same way, and a longer outer step makes up for averaging."""
MAX_QUORUM = 9
CROWD, SPARE_SEATS = 1.5, 4
"""This multiple of the planned nodes may train, or this many more. That cost 1.7 % of loss with eight planned."""
TESTED_GROUP = 64
WARMUP_STEPS, MIN_WARMUP, MAX_WARMUP = 40, 0.02, 0.2
USUAL_MOMENTUM, MUON_MOMENTUM = 0.95, 0.85
"""Muon's usual momentum remembers 20 steps, which is longer than a short round. That of a new run remembers about 7,
and the outer momentum supplies the longer memory. In the small models that were tried, one process prefers it too."""
WHOLE_BATCH_BETA2, MAX_BETA2 = 0.95, 0.99
"""AdamW's β₂ for one process with the whole batch, and the highest that has been tried."""
MUON_WARMUP_STEPS = 200
"""Twice the 100 steps over which :data:`MAX_BETA2` averages, so that the rate peaks after that average has settled."""


def suited_batch(tokens: int) -> float:
    """Return the tokens in one step of all peers that suit a token budget."""
    return min(0.58 * math.pow(tokens, 0.571), tokens / USEFUL_STEPS)


def batch_size(shape: ModelShape, tokens: int, peers: int, optimizer: str) -> int:
    """Return the sequences in one step of one peer.

    All peers together take the batch of the Step Law (arXiv:2503.04715), which depends only on the token budget.
    """
    each = suited_batch(tokens) / peers
    sequences = round(each / shape.context)
    if optimizer == "muon" and shape.trained > SMALL:
        least = min(MUON_TOKENS_PER_WIDTH * shape.width, tokens // (MIN_STEPS * peers))
        sequences = max(sequences, math.ceil(least / shape.context))
    return min(max(sequences, 1), MAX_BATCH)


def inner_steps(steps: float) -> int:
    """Return the inner steps of a round, for a run in which each peer takes ``steps`` steps."""
    return min(max(round(steps / ROUNDS), MIN_INNER_STEPS), MAX_INNER_STEPS)


def learning_rates(shape: ModelShape, tokens: float, steps: float, optimizer: str) -> dict[str, float]:
    """Return the peak rates for pre-training on ``tokens`` tokens in ``steps`` steps per peer."""
    adamw = 0.3118 * (6 * shape.trained * tokens) ** -0.125  # arXiv:2401.02954
    # Muon's updates have a fixed spectral norm, so its rate depends on their number and not on the model's size.
    muon = min(0.6 / math.sqrt(steps), INNER["lr"])
    if optimizer != "muon":
        return {"adamw_lr": _rounded(min(adamw, INNER["adamw_lr"]))}
    return {"lr": _rounded(muon), "adamw_lr": _rounded(min(adamw, ADAMW_PER_MUON * muon))}


def muon_settings(rate: float, steps: float, peers: int, momentum: float = MUON_MOMENTUM) -> dict[str, float]:
    """Return the fields of ``[inner]`` that fit pre-training with Muon to rounds.

    Args:
        rate: Muon's rate from :func:`learning_rates`, which suits :data:`USUAL_MOMENTUM`.
        steps: The steps that each peer takes.
        peers: The number of peers.
        momentum: Muon's momentum.
    """
    # Updates have a fixed size and keep their direction for 1 / (1 − momentum) steps. With a third of that memory,
    # the weights need √3 times the rate to wander as far. Nothing beyond the two momenta has been tried.
    memory = 1 / (1 - min(max(momentum, MUON_MOMENTUM), USUAL_MOMENTUM))
    usual_memory = 1 / (1 - USUAL_MOMENTUM)
    # A peer sees 1/peers of the batch, so it needs that many times the steps to average over as many tokens.
    beta2 = min(WHOLE_BATCH_BETA2 ** (1 / peers), MAX_BETA2)
    return {
        "lr": _rounded(rate * math.sqrt(usual_memory / memory)),
        "momentum": momentum,
        "beta2": _rounded(beta2),
        "warmup": _warmup(MUON_WARMUP_STEPS, steps),
    }


def _warmup(warmup_steps: int, steps: float) -> float:
    return _rounded(min(max(warmup_steps / steps, MIN_WARMUP), MAX_WARMUP))


def default_quorum(peers: int, max_group: int, *, is_divided: bool = False) -> int:
    """Return the quorum for the expected peers, which a dishonest quarter of them should not reach.

    With a divided batch, members leave rosters that omit most of them, so a third is enough. Otherwise it is more than
    half of a full round.
    """
    return min(max(min(-(-peers // 3), MAX_QUORUM) if is_divided else min(peers, max_group) // 2 + 1, 2), max_group)


def seats(nodes: int, batch: int) -> int:
    """Return the most nodes that can divide the batch of a run that is planned for ``nodes`` with ``batch`` each."""
    return max(min(batch * nodes, _harmless(nodes), max(TESTED_GROUP, nodes + nodes // 4), MAX_MEMBERS // 2), nodes, 2)


def crowding(manifest: Manifest) -> list[str]:
    """Return a warning if so many nodes may divide a run's batch that its model gets worse."""
    nodes, most = manifest.round.nodes, manifest.round.max_group
    if not manifest.has_seats or most <= _harmless(nodes):
        return []
    return [
        f"with round.max_group = {most}, a run that is planned for {nodes} nodes can end sooner but with a higher "
        f"loss; up to {_harmless(nodes)} cost little"
    ]


def _harmless(nodes: int) -> int:
    return max(math.ceil(CROWD * nodes), nodes + SPARE_SEATS)


def swarm_settings(peers: int | None, rules: Mapping[str, Any], *, may_divide: bool) -> dict[str, int]:
    """Return the ``[round]`` fields of a new run that follow from the expected peers. ``rules`` has the given ones."""
    peers, most = rules.get("nodes") or peers, rules.get("max_group")
    planned = peers or rules.get("quorum", 2)
    is_divided = may_divide and rules.get("nodes") != 0 and planned <= (most or MAX_MEMBERS // 2)
    found = {"nodes": planned} if is_divided else {}
    if peers and rules.get("robust") and rules.get("allowance", 1):
        usual = MAX_MEMBERS if is_divided else Manifest.SUGGESTED["round"]["max_group"]
        found["quorum"] = default_quorum(peers, most or usual, is_divided=is_divided)
    return found


def outer_rate(peers: int) -> float:
    """Return the outer learning rate, which grows with the peers but not with the model (arXiv:2503.09799)."""
    return round(0.7 + 0.1 * min(max(math.log2(peers / 4), 0), 2), 2)


def sparse_outer_rate(peers: int) -> float:
    """Return the outer learning rate for ``sparse``. Few peers send each position, so the mean shrinks with more."""
    return round(min(max(math.sqrt(peers / 4), 1.0), 2.0), 1)


def is_pretraining(model: Mapping[str, Any]) -> bool:
    """Return whether a ``[model]`` table starts from random weights."""
    return "init_from" not in model and ("source" not in model or bool(model.get("from_scratch")))


def is_scaled(model: Mapping[str, Any], parameters: int) -> bool:
    """Return whether the defaults for a ``[model]`` table are scaled even without a token budget.

    The demo's settings were tuned directly, and fine-tuning has no budget that follows from the model's size.
    """
    return is_pretraining(model) and parameters > SMALL


def scaled_settings(
    shape: ModelShape, manifest: Mapping[str, Any], given: Mapping[str, Any], tokens: int | None, peers: int
) -> dict[str, dict[str, Any]]:
    """Return the recommended fields of ``[inner]``, ``[round]`` and ``[outer]``. They may repeat given fields.

    Args:
        shape: The model.
        manifest: The tables of the manifest with its unscaled defaults.
        given: The tables with only the fields that the author has set.
        tokens: The token budget, or None if the number of rounds sets the length of the run.
        peers: The number of nodes that are expected.
    """
    model, optimizer = manifest["model"], manifest["inner"]["optimizer"]
    is_plain = manifest["codec"]["name"] not in ("sparse", "lowrank") and not manifest["round"].get("overlap")
    is_tuned = given.get("outer", {}).keys() & {"optimizer", "momentum"}
    for_lora = {"lr": LORA_OUTER_RATE} if "lora_rank" in model and is_plain and not is_tuned else {}
    if tokens is None and not is_scaled(model, shape.trained):
        return {"outer": for_lora} if for_lora else {}
    batch, steps_per_round = manifest["inner"]["batch"], manifest["round"]["inner_steps"]
    budget, chosen = tokens or TOKENS_PER_PARAMETER * shape.trained, given["round"].keys()
    # These settings are only valid for some lengths of a round, so that length must stay what their author assumed.
    if "batch" not in given["inner"] and "every" not in chosen:
        batch = batch_size(shape, budget, peers, optimizer)
        if "stages" in manifest:
            batch = max(batch, SEQUENCES_PER_STAGE * manifest["stages"]["count"])
    step_tokens = batch * shape.context * peers
    if not chosen & {"inner_steps", "every", "overlap", "fragments"}:
        steps_per_round = inner_steps(budget / step_tokens)
    steps = max(tokens / step_tokens, 1) if tokens else manifest["budget"]["rounds"] * steps_per_round
    inner = {"batch": batch, "warmup": _warmup(WARMUP_STEPS, steps)}
    inner |= {"decay": "linear", "final_lr": 0.0}  # arXiv:2502.15938
    if is_pretraining(model):
        inner |= learning_rates(shape, steps * step_tokens, steps, optimizer)
        if optimizer == "muon":
            momentum = manifest["inner"]["momentum"] if "momentum" in given["inner"] else MUON_MOMENTUM
            inner |= muon_settings(inner["lr"], steps, peers, momentum)
    outer = {"lr": outer_rate(peers)} | for_lora
    if manifest["codec"]["name"] == "sparse":
        outer = {"lr": sparse_outer_rate(peers)} if manifest["codec"]["density"] > KEPT and not is_tuned else {}
    return {"inner": inner, "round": {"inner_steps": steps_per_round}, "outer": outer}


def _rounded(value: float) -> float:
    return float(f"{value:.3g}")
