"""The rules of a run's recipe, as pure functions of its model, its data and its number of peers.

- The step: :func:`batch_size` by tokens, and :func:`example_batch` for fine-tuning on examples.
- Fine-tuning: :func:`tuning_epochs`, :func:`tuning_rates` and :func:`rehearsal_share`.
- The round: :func:`inner_steps` and :func:`longest_round`.
- The rates, the schedule and the weight decay: :func:`learning_rates`, :func:`schedule` and :func:`weight_decay`.
- LoRA: :func:`lora_rate` for one process, :func:`peer_rate` for several, and :func:`gains_from_momentum`.
- The outer step: :func:`outer_rate`.
- Pre-training, with a high outer momentum and inner settings to match: :func:`pretraining_settings`.
- The group: :func:`swarm_settings`, :func:`seats` and :func:`most_trainers`.

:mod:`.recipe` combines them. The planner calls the same functions, and adds only what depends on
the machines and their links. docs/reference/planner.md says at which sizes the rules have been checked.
"""

import math
from collections.abc import Mapping

import numpy as np

from atoll.node.data.schedule import MANY_EPOCHS
from atoll.node.models.config import AnyModelConfig, HFModelConfig, ModelConfig, read_model_table
from atoll.node.models.module_config import ModuleConfig, is_module
from atoll.node.models.presets import INNER
from atoll.node.sizing.shape import ModelShape
from atoll.protocol.codecs import get_codec
from atoll.protocol.rules.inner_optimizers import ADAMW, MUON, inner_optimizer
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.tables.values import Scalar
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
ROUNDS, PRETRAINING_ROUNDS = 200, 400
MIN_INNER_STEPS, MAX_INNER_STEPS = 10, 100
"""The inner steps are chosen to give those rounds, within these limits. Fewer than ten have gained nothing."""
ADAMW_PER_MUON = 0.5
"""The highest rate of the embeddings, norms and head relative to Muon's."""
SEQUENCES_PER_STAGE = 4
"""The smallest batch of a lane, per stage. With it, a stage computes for at most about 80 % of a step."""
MAX_BATCH = 1 << 16
LORA_OUTER_RATE = 1.0
"""Adapters move so slowly that the peers' steps point the same way, and a longer outer step makes up for averaging.
Two peers came within 1.5 % of a plain trainer's loss with it (``python -m bench.finetune outer``)."""
MAX_QUORUM = 9
"""The highest default quorum with a divided batch, so that a night with few nodes does not stop a large run."""
CROWD, SPARE_SEATS = 1.5, 4
"""This multiple of the planned nodes may train, or this many more. That cost 1.7 % of loss with eight planned.
Three times the planned nodes cost 5 to 6 %, and other rates or momenta did not close that gap."""
TESTED_GROUP = 64
"""The most nodes that have been tested in one group."""
WARMUP_STEPS, MIN_WARMUP, MAX_WARMUP = 40, 0.02, 0.2
"""The steps of the usual warm-up, and the smallest and the largest share of a run that any warm-up takes."""
USUAL_MOMENTUM, MUON_MOMENTUM = 0.95, 0.85
"""Muon's usual momentum remembers 20 steps, which is longer than a short round. That of a new run remembers about 7,
and the outer momentum supplies the longer memory. In the small models that were tried, one process prefers it too.
Clearing it after each outer step did not help in trials with one seed."""
WHOLE_BATCH_BETA2, MAX_BETA2 = 0.95, 0.99
"""AdamW's β₂ for one process with the whole batch, and the highest that has been tried."""
MUON_WARMUP_STEPS = 200
"""Twice the 100 steps over which :data:`MAX_BETA2` averages, so that the rate peaks after that average has settled."""
FEW_ROUNDS = 40
"""With fewer outer steps, the outer momentum and the averaging have too little time to pay off."""
LARGE_BATCH = 4
"""A batch of all nodes is too large if it exceeds the one for the token budget by more than this factor."""
SPARSE_OUTER = {"lr": 1.0, "momentum": 0.0}
"""The outer optimizer of SparseLoCo (arXiv 2508.15706), in which error feedback replaces outer momentum."""
DECAY_BY_DATE = "wsd"
"""The budget of a run with a deadline changes with its nodes, which a constant rate survives until its final decay."""
LONG_STEPS = 10_000
"""Pre-training without :func:`pretraining_settings` gets weight decay from this many steps on."""
MAX_WEIGHT_DECAY = 0.1
"""The usual value with AdamW, as in OpenDiLoCo and SmolLM3."""

LONE_MOMENTUM, MOMENTUM_PEERS = 0.6, 16
"""MuLoCo's outer momentum for one node, and the most peers with which it has tuned one (arXiv:2505.23725)."""
MAX_MOMENTUM = 0.85
"""A higher outer momentum gains little while averages are quick, and costs several times that once they are late:
0.88 gained 0.3 % of loss over 0.8 in 1,000 rounds, and with averages a round late, 0.85 already lost 1.1 %.
It has no schedule, because one that rises and falls with the run did no better than a longer warm-up."""
HARMLESS_DELAY = 0.25
"""Averages that are later than this share of a round lower the outer momentum, to a lone node's at a whole round."""
SHORT_ROUND, SHORT_ROUND_MOMENTUM = 3, 0.8
"""The fewest inner steps that were swept, and the highest outer momentum that did no harm with them. 0.9 lost 15 %."""
MAX_REMEMBERED_SHARE = 1 / 8
"""The largest share of a run that the outer momentum remembered in the sweeps: 5 of 40 rounds, with 0.8."""
PRETRAINING_OUTER_RATE = 1.0
"""MuLoCo's outer rate for sixteen nodes. A higher one would overshoot where the peers agree."""
SWEPT_RATE, SWEPT_STEPS = 0.01, 3000
"""Muon's best rate in the sweeps, and the steps with which it was found."""
HEAD_WIDTH, MAX_HEAD_FACTOR = 256, 1.5
"""At this width, the embeddings, norms and head have Muon's rate. A narrower model gets up to this multiple."""
WARMUP_ROUNDS, MAX_ROUNDS_WARMUP = 40, 0.15
"""The rounds of a warm-up under a high outer momentum, and the largest share of a run that they take."""
FORGETTING = 4
"""How often weight decay makes such a run forget its weights. It is that of modded-nanogpt, and MuLoCo has up to 2."""

TUNING_EPOCHS = 3.0
"""The length of a fine-tuning run that is given none, as in transformers' Trainer."""
TUNING_STEPS, MAX_TUNING_EPOCHS = 140, 10
"""Few examples get further epochs to make so many steps of the usual size, up to this limit."""
FULL = 0.9
"""From this share of real tokens on, padding is ignored. A run then has no ``data.fill``."""
CONTINUED_RATE = 3e-4
"""AdamW's peak rate for a built-in model that has been trained, and the highest with which it goes on to examples."""
REHEARSAL = 0.1
"""The highest default share of rehearsed rows. A quarter kept no more of the base, and let it learn fewer facts."""
REHEARSED_PER_EPOCH = 250
"""Large data gets a lower share, which gives about so many rehearsed rows in an epoch."""
NARROW_EXAMPLES, VARIED_EXAMPLES = 1000, 10_000
"""Data counts as narrow up to the first size. From the second on, it is taken to be varied enough by itself."""
USUAL_EXAMPLES, MAX_EXAMPLES = 8, 128
"""The examples in a step of TRL and Unsloth, and in the sweep of :func:`lora_rate`."""
FEW_STEPS = 64
"""A step gets fewer than the usual examples to leave this many. Ten facts were learnt in 72 steps, but not in 7."""
CROWD_STEPS = 400
"""A step grows to give further nodes an example each only while this many steps are left."""
FEW_TUNING_ROUNDS = 10
"""The rounds that fine-tuning needs if its nodes wait for them (``python -m bench.finetune averages``)."""
USUAL_LORA_RATE = 2e-4
"""The rate of Unsloth's examples, which suits one process at any size."""
BEST_LORA_RATES = {1e8: 3e-3, 1.5e9: 1e-3, 8e9: 3e-4}
"""The best rate of one process by the model's size.

distilgpt2 did best with 4e-3 in one epoch and with 2e-3 in three. The others are from tinker-cookbook's
hyperparam_utils.py. Dropout, NEFTune and LoRA+ gave no clear gain, and adapting only the last layers did worse.
"""
GENTLE_LORA_RATE = 1e-3
"""The highest of those for a run that rehearses, because a model forgets more at a higher rate."""
SWEPT_ALPHA = 32
FULL_RATE_STEPS = 70
"""One process keeps the best rate in a run of up to so many steps (``python -m bench.against_trl``)."""
MAX_RATE_PEERS = 8
"""The most peers for which :func:`peers_factor` has been measured."""
SHORT_TUNING_STEPS = 2000
"""With fewer steps, LoRA takes the plain mean of the peers unless :func:`gains_from_momentum` holds."""
LORA_MOMENTUM_PEERS, LORA_MOMENTUM_ROUNDS = 3, 8
"""The fewest peers and rounds with which a short LoRA run has an outer momentum, which remembers 2.5 rounds."""
SHORT_BETA1 = 0.5
"""AdamW's β₁ beside that outer momentum. The usual 0.9 remembers a further round, which cost 3 % of loss with LoRA."""
NARROW_STEPS = 2 * TUNING_STEPS
"""A run that rehearses and has fewer steps teaches little data, often facts that it repeats for up to ten epochs."""


# --- Fine-tuning


def tuning_epochs(examples: float) -> float:
    """Return the epochs of a fine-tuning run that is given no length: 10 for 120 examples, 6 for 200 and 3 for 400."""
    needed = math.ceil(TUNING_STEPS * USUAL_EXAMPLES / max(examples, 1))
    return float(min(max(needed, TUNING_EPOCHS), MAX_TUNING_EPOCHS))


def most_epochs(examples: float) -> float:
    """Return the epochs beyond which fine-tuning on so many examples mostly memorises them."""
    return max(tuning_epochs(examples), MANY_EPOCHS)


def trains_on_text(model: Mapping[str, object], data: Mapping[str, object]) -> bool:
    """Return whether a run with these tables trains all weights on text. A mixture for pre-training counts as text."""
    if is_module(model) or "lora_rank" in model:
        return False
    is_continued = "init_from" in model or ("source" in model and not model.get("from_scratch"))
    return "packing" not in data or ("weights" in data and not is_continued)


def tuning_rates(inner: Mapping[str, Scalar]) -> dict[str, Scalar]:
    """Return the fields that change when a run with this ``[inner]`` table goes on from text to examples."""
    limits = {"adamw_lr": CONTINUED_RATE, "weight_decay": 0.0}
    if inner.get("optimizer", MUON.name) == MUON.name:
        limits["lr"] = muon_rate(CONTINUED_RATE)
    return {key: limit for key, limit in limits.items() if float(inner.get(key, 0.0)) > limit}


def rehearsal_share(examples: float | None) -> float:
    """Return the default ``data.rehearsal`` of a chat model, or 0 for none. 4,000 examples get 0.062."""
    if not examples or examples >= VARIED_EXAMPLES:
        return 0.0
    return round(min(REHEARSAL, REHEARSED_PER_EPOCH / examples), 3)


# --- The step and the round


def suited_batch(tokens: int) -> float:
    """Return the tokens in one step of all peers that suit a token budget."""
    by_step_law = 0.58 * math.pow(tokens, 0.571)  # arXiv:2503.04715. A billion tokens give about 80,000.
    for_enough_steps = tokens / USEFUL_STEPS  # This is the smaller one below about 70 million tokens.
    return min(by_step_law, for_enough_steps)


def batch_size(shape: ModelShape, tokens: int, peers: int, optimizer: str) -> int:
    """Return the sequences in one step of one peer.

    All peers together take the batch of the Step Law (arXiv:2503.04715), which depends only on the token budget.
    """
    tokens_per_peer = suited_batch(tokens) / peers
    sequences = round(tokens_per_peer / shape.context)
    operations = inner_optimizer(optimizer).operations
    if operations and shape.trained > SMALL:
        # The optimizer would dominate a smaller step. With Muon, a width of 768 needs 24,576 tokens.
        efficient_tokens = MUON_TOKENS_PER_WIDTH * shape.width * operations // MUON.operations
        affordable_tokens = tokens // (MIN_STEPS * peers)
        fewest_tokens = min(efficient_tokens, affordable_tokens)
        sequences = max(sequences, math.ceil(fewest_tokens / shape.context))
    return min(max(sequences, 1), MAX_BATCH)


def step_examples(trained: float) -> float:
    """Return the examples in one step of all peers, for a run that trains so many over all its epochs.

    Three epochs of 50, 1,500, 50,000 and a million examples get steps of 2.3, 8, 37.5 and 128.
    """
    usual = min(USUAL_EXAMPLES, trained / FEW_STEPS)
    for_large_data = trained / USEFUL_STEPS  # It exceeds the usual step from 32,000 examples on.
    return min(max(usual, for_large_data), MAX_EXAMPLES)


def example_batch(trained: float, per_sequence: float, peers: int) -> int:
    """Return the sequences in one step of one peer, if each holds ``per_sequence`` of the ``trained`` examples."""
    return max(round(step_examples(trained) / (per_sequence * peers)), 1)


def is_packing_too_coarse(trained: float, per_sequence: float, peers: int) -> bool:
    """Return whether one packed sequence for each peer already makes too large a step, and so too few steps."""
    suitable = max(step_examples(trained), trained / USEFUL_STEPS, peers)
    smallest_packed_step = per_sequence * peers
    return smallest_packed_step > 1.25 * suitable


def most_trainers(trained: float) -> int:
    """Return the most nodes that a run of ``trained`` examples can use. The smallest runs give each two in a step."""
    # Each node needs an example in every step. 1,200 examples allow 4 nodes, and 8,000 allow 20.
    with_two_examples_each = int(step_examples(trained) / 2)
    with_larger_steps = int(trained / CROWD_STEPS)
    return max(with_two_examples_each, with_larger_steps, 2)


def longest_round(steps: float, *, is_tuned: bool) -> int:
    """Return the most inner steps that leave enough rounds to a run whose nodes wait for them."""
    fewest_rounds = FEW_TUNING_ROUNDS if is_tuned else FEW_ROUNDS
    return max(int(steps / fewest_rounds), 1)


def inner_steps(steps: float, rounds: int = ROUNDS) -> int:
    """Return the inner steps of a round if each peer takes ``steps`` steps in the run: 30 for 6,000 in 200 rounds."""
    return min(max(round(steps / rounds), MIN_INNER_STEPS), MAX_INNER_STEPS)


def usual_rounds(*, is_tuned: bool) -> int:
    """Return the rounds at which :func:`inner_steps` aims in a plan."""
    return ROUNDS if is_tuned else PRETRAINING_ROUNDS


# --- The inner optimizer


def schedule(steps: float) -> dict[str, Scalar]:
    """Return the usual fields of ``[inner]`` that shape the learning rate over so many steps."""
    return {"warmup": _warmup(WARMUP_STEPS, steps), "decay": "linear", "final_lr": 0.0}  # arXiv:2502.15938


def inner_defaults(model: AnyModelConfig | Mapping[str, object]) -> dict[str, Scalar]:
    """Return the ``[inner]`` values that suit a ``[model]`` table better than those of the demo."""
    rate = usual_rate(_typed(model))
    return {} if rate is None else {"optimizer": ADAMW.name, "adamw_lr": rate, "lr": muon_rate(rate)}


def usual_rate(model: AnyModelConfig) -> float | None:
    """Return AdamW's peak rate for a model, or None if it keeps the demo's optimizer or brings its own."""
    if isinstance(model, ModuleConfig):
        return None
    if isinstance(model, ModelConfig):
        return None if model.init_from is None else CONTINUED_RATE
    if model.lora_rank:
        return USUAL_LORA_RATE
    if model.from_scratch:
        return 6e-4 if model.init_from is None else 2e-4
    return 5e-5


def muon_rate(adamw_rate: float) -> float:
    """Return the Muon rate to use if the organiser switches to Muon. The factor is that of the demo's two rates."""
    return round(7 * adamw_rate, 6)


def lora_rate(parameters: int, alpha: float, steps: float, *, is_rehearsing: bool = False) -> float:
    """Return AdamW's best peak rate for one process, which trains adapters on a model of this size in so many steps."""
    # Interpolate on logarithmic scales: 3B parameters get about 6e-4.
    sizes, rates = np.log(list(BEST_LORA_RATES.items())).T
    best = math.exp(np.interp(math.log(max(parameters, 1)), sizes, rates))
    gentle = min(best, GENTLE_LORA_RATE)
    # The noise of the steps adds up with the square root of their number.
    for_steps = (gentle if is_rehearsing else best) * math.sqrt(min(FULL_RATE_STEPS / steps, 1))
    for_long_run = gentle / 2  # Its steps grow, and so have less noise.
    # Both factors of an adapter learn, so its effect grows with α times the square of the rate.
    for_alpha = math.sqrt(min(SWEPT_ALPHA / alpha, 1))
    return max(max(for_steps, for_long_run) * for_alpha, min(BEST_LORA_RATES.values()))


def peers_factor(peers: int) -> float:
    """Return how many times the rate of one process the peers need, if they divide its batch."""
    # Each peer normalises its own noisy gradient, so their mean is shorter by the square root of their number.
    return math.sqrt(min(peers, MAX_RATE_PEERS))


def peer_rate(lone_rate: float, peers: int, momentum: float) -> float:
    """Return the rate with which the peers move as far as one process at ``lone_rate``, under an outer momentum."""
    # The momentum carries a steady direction 1 / (1 − momentum) times as far.
    return _rounded(lone_rate * peers_factor(peers) * (1 - momentum))


def gains_from_momentum(peers: int, rounds: float) -> bool:
    """Return whether a short LoRA run whose nodes wait for the rounds gets an outer momentum.

    A higher rate alone lets the peers drift apart within a round. The momentum lengthens only their common step.
    In one epoch on distilgpt2, the plain mean of four peers ended 2 % above one process, even at a higher rate.
    The momentum and :data:`SHORT_BETA1` together closed that gap.
    """
    return peers >= LORA_MOMENTUM_PEERS and rounds >= LORA_MOMENTUM_ROUNDS


def weight_decay(rate: float, steps: float) -> float:
    """Return the weight decay with which pre-training at this peak rate forgets its weights about once.

    The outer momentum makes that twice. The configurations of MuLoCo (arXiv:2505.23725) give 0.6 and 2, and that of
    modded-nanogpt 4.
    """
    if steps < LONG_STEPS:
        return 0.0
    # A step shrinks the weights by the share rate × decay. Over the run, these shares add up to 1.
    forgetting_once = 1 / (rate * steps)
    return _rounded(min(forgetting_once, MAX_WEIGHT_DECAY))


def learning_rates(shape: ModelShape, tokens: float, steps: float, optimizer: str) -> dict[str, float]:
    """Return the peak rates for pre-training on ``tokens`` tokens in ``steps`` steps per peer."""
    operations = 6 * shape.trained * tokens
    adamw = 0.3118 * operations**-0.125  # arXiv:2401.02954
    # Muon's updates have a fixed spectral norm, so its rate depends on their number and not on the model's size.
    muon = min(0.6 / math.sqrt(steps), INNER["lr"])
    if inner_optimizer(optimizer).rate == "adamw_lr":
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
    # A peer sees 1/peers of the batch, so it needs that many times the steps to average over as many tokens.
    beta2 = min(WHOLE_BATCH_BETA2 ** (1 / peers), MAX_BETA2)
    return {
        "lr": _rounded(rate * _rate_factor(momentum)),
        "momentum": momentum,
        "beta2": _rounded(beta2),
        "warmup": _warmup(MUON_WARMUP_STEPS, steps),
    }


def _rate_factor(momentum: float) -> float:
    """Return Muon's rate for a momentum, as a multiple of that for :data:`USUAL_MOMENTUM`."""
    # Updates have a fixed size and keep their direction for 1 / (1 − momentum) steps. With a third of that memory,
    # the weights need √3 times the rate to wander as far. Nothing beyond the two momenta has been tried.
    tried_momentum = min(max(momentum, MUON_MOMENTUM), USUAL_MOMENTUM)
    return math.sqrt((1 - tried_momentum) / (1 - USUAL_MOMENTUM))


def _warmup(warmup_steps: int, steps: float) -> float:
    return _rounded(min(max(warmup_steps / steps, MIN_WARMUP), MAX_WARMUP))


# --- The group


def default_quorum(peers: int, max_group: int, *, is_divided: bool = False) -> int:
    """Return the quorum for the expected peers, which a dishonest quarter of them should not reach.

    Twelve peers get 4 with a divided batch, and otherwise 7.
    """
    if is_divided:
        # Members refuse a roster that omits most of them, which a high quorum would otherwise have to prevent.
        # A third is therefore enough, and lets the run go on while many nodes are away. From 36 peers on, the limit
        # lets a quarter reach the quorum by itself, and the commands warn of that.
        third = math.ceil(peers / 3)
        quorum = min(third, MAX_QUORUM)
    else:
        full_round = min(peers, max_group)
        quorum = full_round // 2 + 1
    quorum = max(quorum, 2)  # With 1, a peer could commit alone.
    return min(quorum, max_group)


def seats(nodes: int, batch: int) -> int:
    """Return the most nodes that can divide the batch of a run that is planned for ``nodes`` with ``batch`` each."""
    with_one_sequence_each = batch * nodes
    near_tested_size = max(TESTED_GROUP, nodes + nodes // 4)
    largest_with_tickets = MAX_MEMBERS // 2
    most = min(with_one_sequence_each, _harmless(nodes), near_tested_size, largest_with_tickets)
    return max(most, nodes, 2)  # No limit takes a planned node's seat.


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
    """Return the most nodes that can divide the batch of ``nodes`` at little cost: 8 for 4, and 24 for 16."""
    # Each node's optimizer normalises its own noisy gradient, so the mean of many small batches is worse.
    return max(math.ceil(CROWD * nodes), nodes + SPARE_SEATS)


def swarm_settings(
    peers: int | None,
    *,
    nodes: int | None,
    quorum: int | None,
    max_group: int | None,
    is_robust: bool,
) -> dict[str, int]:
    """Return the ``[round]`` fields of a new run that follow from the expected peers.

    ``nodes``, ``quorum`` and ``max_group`` are None unless the author has set them.
    """
    usual = Manifest.SUGGESTED["round"]
    peers = nodes or peers
    planned = peers or (usual["quorum"] if quorum is None else quorum)
    is_divided = nodes != 0 and planned <= (max_group or MAX_MEMBERS // 2)
    found = {"nodes": planned} if is_divided else {}
    if peers and is_robust:
        group = max_group or (MAX_MEMBERS if is_divided else usual["max_group"])
        found["quorum"] = default_quorum(peers, group, is_divided=is_divided)
    return found


# --- The outer step


def outer_rate(peers: int) -> float:
    """Return the outer learning rate, which grows with the peers but not with the model (arXiv:2503.09799)."""
    # It is 0.7 up to 4 peers, 0.8 for 8, and 0.9 from 16 on.
    doublings = min(max(math.log2(peers / 4), 0), 2)
    return round(0.7 + 0.1 * doublings, 2)


def sparse_outer_rate(peers: int) -> float:
    """Return the outer learning rate for ``sparse``. Few peers send each position, so the mean shrinks with more."""
    # It is 1 up to 4 peers, 1.4 for 8, and 2 from 16 on.
    rate = math.sqrt(peers / 4)
    return round(min(max(rate, 1.0), 2.0), 1)


# --- Pre-training


def is_swept(codec: str, outer_optimizer: str) -> bool:
    """Return whether pre-training gets :func:`pretraining_settings`, which suit codecs that send every value."""
    kind = get_codec(codec)
    return outer_optimizer == "nesterov" and not (kind.is_sparse or kind.has_factors)


def pretraining_settings(
    shape: ModelShape,
    optimizer: str,
    *,
    steps: float,
    round_steps: int,
    peers: int,
    own: Mapping[str, float],
    delay: float = 0.0,
) -> dict[str, dict[str, Scalar]]:
    """Return the fields of ``[inner]`` and ``[outer]`` that replace the usual ones in pre-training.

    Each peer normalises its own noisy gradient, so their mean is a shorter step than one process would take. A high
    outer momentum restores that length, and averages the noise of several rounds. The inner settings make room for it:
    a lower rate, weight decay and a long warm-up each gained 0.7 to 3 % of loss. With eight peers, all this ended at a
    loss of 1.469, against 1.545 with an outer rate of 0.8 and a momentum of 0.6. It stayed ahead when averages were
    late, work was lost or two members attacked.

    These values come from about 150 runs like those of ``python -m bench.worth replicas``, with 4 to 32 peers, 40 to
    1,000 rounds and 30,000 to 919,000 parameters. Nearly all had one seed, so differences below 0.5 % are noise.

    Args:
        shape: The model.
        optimizer: The inner optimizer.
        steps: The steps that each peer takes.
        round_steps: The inner steps of a round.
        peers: The number of peers.
        own: The values that stay, by key. AdamW needs its ``inner.adamw_lr`` among them.
        delay: The rounds by which the averages are late.
    """
    momentum = own.get("outer.momentum", outer_momentum(peers, steps / round_steps, round_steps, delay))
    inner = pretraining_rates(shape, optimizer, steps, own.get("inner.lr"), own.get("inner.momentum"))

    # The momentum would carry the first, quick descent far beyond its end.
    warmup_share = min(WARMUP_ROUNDS * round_steps / steps, MAX_ROUNDS_WARMUP)
    inner["warmup"] = max(warmup_share, _warmup(MUON_WARMUP_STEPS, steps))

    # A step shrinks the weights by the share rate × decay, which the outer step carries like any steady direction.
    outer_gain = own.get("outer.lr", PRETRAINING_OUTER_RATE) / (1 - momentum)
    rate_key = inner_optimizer(optimizer).rate
    peak_rate = own.get(f"inner.{rate_key}") or inner[rate_key]
    inner["weight_decay"] = min(FORGETTING / (peak_rate * steps * outer_gain), MAX_WEIGHT_DECAY)
    return {
        "inner": {key: _rounded(value) for key, value in inner.items()},
        "outer": {"lr": PRETRAINING_OUTER_RATE, "momentum": momentum},
    }


def pretraining_rates(
    shape: ModelShape, optimizer: str, steps: float, own_rate: float | None = None, momentum: float | None = None
) -> dict[str, float]:
    """Return the peak rates among :func:`pretraining_settings`. AdamW as the inner optimizer keeps its usual one.

    ``own_rate`` and ``momentum`` are Muon's, if the author has set them.
    """
    if optimizer != MUON.name:
        return {}
    # Weight decay keeps the weights from outgrowing their steps, so the rate falls more slowly than without it.
    rate = min(SWEPT_RATE * math.pow(SWEPT_STEPS / steps, 0.25), INNER["lr"])
    for_momentum = 1.0 if momentum is None else _rate_factor(momentum) / _rate_factor(MUON_MOMENTUM)
    muon = rate * for_momentum
    # MuLoCo gives both optimizers one rate, and nanochat lowers AdamW's with the square root of the width.
    head = rate * min(math.sqrt(HEAD_WIDTH / shape.width), MAX_HEAD_FACTOR)
    if own_rate and own_rate < muon:  # Somebody who lowers --lr after a divergence means all weights.
        head *= own_rate / muon
    return {"lr": _rounded(muon), "adamw_lr": _rounded(head)}


def outer_momentum(peers: int, rounds: float, round_steps: int, delay: float = 0.0) -> float:
    """Return the outer momentum of pre-training: 0.75 for 4 peers and 0.8 for 8, or 0.85 for 8 in 1,000 rounds."""
    # In the shortest rounds, Muon's own momentum outlasts a round, and a high outer one on top of it diverges.
    if round_steps < SHORT_ROUND:
        return LONE_MOMENTUM
    highest = SHORT_ROUND_MOMENTUM if round_steps < MIN_INNER_STEPS else MAX_MOMENTUM

    lone_memory = 1 / (1 - LONE_MOMENTUM)
    further_rounds = max(rounds / PRETRAINING_ROUNDS, 1)
    remembered_rounds = lone_memory * math.cbrt(min(peers, MOMENTUM_PEERS) * further_rounds)
    remembered_rounds = min(remembered_rounds, max(MAX_REMEMBERED_SHARE * rounds, lone_memory))
    remembered_rounds = min(remembered_rounds, 1 / (1 - highest))

    # A late average corrects weights that have moved on, so a long memory overshoots.
    lateness = min(max((delay - HARMLESS_DELAY) / (1 - HARMLESS_DELAY), 0), 1)
    remembered_rounds -= lateness * (remembered_rounds - lone_memory)
    return round(1 - 1 / remembered_rounds, 2)


# --- The kinds of run


def is_lora(model: AnyModelConfig) -> bool:
    """Return whether a run trains adapters."""
    return isinstance(model, HFModelConfig) and model.lora_rank is not None


def lora_alpha(model: AnyModelConfig) -> float | None:
    """Return the α of a run's adapters, or None if it has none."""
    if isinstance(model, HFModelConfig) and model.lora_rank:
        return model.lora_alpha or 2 * model.lora_rank
    return None


def is_pretraining(model: AnyModelConfig | Mapping[str, object]) -> bool:
    """Return whether a ``[model]`` table starts from random weights."""
    config = _typed(model)
    if isinstance(config, ModuleConfig) or config.init_from is not None:
        return False
    return isinstance(config, ModelConfig) or config.from_scratch


def is_pretrained(model: AnyModelConfig) -> bool:
    """Return whether a model comes with weights that no run has trained from random ones."""
    return isinstance(model, HFModelConfig) and not (model.from_scratch or model.continues_pretraining)


def pretrains(model: AnyModelConfig | Mapping[str, object], data: Mapping[str, object]) -> bool:
    """Return whether a run starts from random weights, or continues on text what such a run has trained."""
    model = _typed(model)
    if is_pretraining(model):
        return True
    was_random = not isinstance(model, ModuleConfig) and not is_pretrained(model)
    return was_random and not is_lora(model) and "packing" not in data


def is_scaled(model: AnyModelConfig | Mapping[str, object], parameters: int) -> bool:
    """Return whether the defaults for a ``[model]`` table are scaled even without a token budget.

    The demo's settings were tuned directly, and fine-tuning has no budget that follows from the model's size.
    """
    return is_pretraining(model) and parameters > SMALL


def _typed(model: AnyModelConfig | Mapping[str, object]) -> AnyModelConfig:
    return read_model_table(model) if isinstance(model, Mapping) else model


def _rounded(value: float) -> float:
    return float(f"{value:.3g}")
