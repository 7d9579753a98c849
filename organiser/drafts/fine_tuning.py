"""Applies the rules of :mod:`.scaling` for a run that fine-tunes on examples, such as conversations.

These rules need the counted data, and may change how it is packed, so they come before the other defaults.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from atoll.node.data.sequences import Tally
from atoll.node.data.tokens import plain_template
from atoll.node.models.catalog import spec_of
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.data.pinning import collecting
from atoll.organiser.data.survey import Survey
from atoll.protocol.base.units import format_count, several
from atoll.protocol.rules.inner_optimizers import ADAMW
from atoll.protocol.rules.manifest import Manifest

from . import rehearsing, scaling, teaching
from .data_checks import epoch_of
from .draft import Draft
from .examples import Examples
from .model_continued import earlier_rehearsal, lowered_rates
from .model_turns import new_run
from .recipe import Outline, derive
from .recipe_record import with_following_keys, with_own_keys
from .summaries import Notes
from .tables import Tables, as_tables

PLAIN_NOTE = "chat template: atoll's plain one, because the tokenizer has none; see --chat-template"
UNPACKED = {"data.packing": "single"}
_READING = ("model.", "data.", "stages.")
_OWN_STEP = {"inner.batch", "round.every"}
_OWN_ROUNDS = {f"round.{name}" for name in ("overlap", "fragments", "merge", "eager", "by", "every")}


def without_old_batch(draft: Draft) -> Draft:
    """Return the draft without a batch that only ``--init-from`` has brought, which suited other sequences."""
    return draft if draft.has("inner.batch") else draft.without("inner.batch")


def count_examples(draft: Draft, model: Mapping[str, Any]) -> Examples | None:
    """Read the data of a fine-tuning run whose step is yet to be sized. Any other run gets None."""
    if scaling.is_pretraining(model) or "data.path" not in draft.values or draft.values.keys() & _OWN_STEP:
        return None
    values = {key: value for key, value in draft.values.items() if key.startswith(_READING)}
    with collecting() as surveys:
        new_run(replace(draft, values=values), model, digest=False)
    return Examples.of(surveys[-1] if surveys else None, draft.values.get("data.weights"))


def trainers(draft: Draft, trained: float, nodes: int) -> int:
    """Return how many of the expected nodes should train, in a run of ``trained`` examples over all its epochs."""
    has_own_group = draft.values.keys() & {"round.nodes", "round.max_group", *_OWN_STEP}
    has_seats = draft.values.get("stages.count", 1) == 1
    if has_own_group or not has_seats:
        return nodes
    return min(max(scaling.most_trainers(trained), draft.values.get("round.quorum", 1)), nodes)


def should_unpack(draft: Draft, examples: Examples, trained: float, peers: int) -> bool:
    """Return whether each example gets its own sequence. That would change what a given batch means.

    Beside weighted plain text, whose sequences stay full, it would leave the examples a fraction of their share.
    A shorter context is no substitute, because one long example would defeat it, and later data would be cut.
    """
    if draft.values.keys() & {"data.packing", *_OWN_STEP} or examples.has_weighted_text:
        return False
    return scaling.is_packing_too_coarse(trained, examples.per_sequence, peers)


def with_small_steps(draft: Draft, examples: Examples, peers: int) -> Draft:
    """Return the draft with the packing, the batch and the overlap of a run that has no plan."""
    peers = draft.values.get("round.nodes") or peers
    trained = examples.trained(draft.tokens, draft.epochs)
    if trained >= examples.count:
        draft = waiting_for_rounds(draft)  # The data is the limit, so no average should be lost.
    per_sequence = examples.per_sequence
    # A budget in tokens counts padding, so it would buy fewer examples without packing.
    if draft.tokens is None and should_unpack(draft, examples, trained, peers):
        draft = draft.with_defaults(UNPACKED)
        per_sequence = 1.0
        trained = examples.unpacked().trained(draft.tokens, draft.epochs)
    batch = scaling.example_batch(trained, per_sequence, peers)
    stages = draft.values.get("stages.count", 1)
    if stages > 1:
        room = int(trained / per_sequence / (scaling.MIN_STEPS * peers))
        batch = max(batch, min(scaling.SEQUENCES_PER_STAGE * stages, room))
    return draft.with_defaults({"inner.batch": batch})


def usual_epochs(draft: Draft, examples: Examples) -> float:
    """Return the epochs of a run that has no given length, once ``draft`` has its packing."""
    is_unpacked = draft.values.get("data.packing") == "single"
    return (examples.unpacked() if is_unpacked else examples).usual_epochs


def rehearsed_run(run: rehearsing.Run, examples: Examples | None, epoch_tokens: int | None) -> rehearsing.Run:
    """Return ``run`` with the size of its data."""
    if examples is not None:
        run = replace(run, system_share=examples.system_share)
        return replace(run, examples=examples.count, example_tokens=examples.mean_tokens)
    return replace(run, examples=epoch_tokens and epoch_tokens / run.context)


def with_data_fields(manifest: Manifest, draft: Draft, survey: Survey | None) -> tuple[Manifest, Notes]:
    """Return a new run with the fields that need its counted data, and what to say of them."""
    examples = Examples.of(survey, manifest.data.get("weights"))
    if examples is not None and examples.fill < scaling.FULL:
        manifest = manifest.replace(data={"fill": examples.fill})
    manifest, notes = _with_rehearsal(manifest, draft, examples)
    if examples is not None and survey is not None:
        usual = _like_one_process(manifest, examples, survey)
        manifest = manifest.replace(**as_tables({key: usual[key] for key in usual if key not in draft.values}))
    if manifest.data.get("chat_template") == plain_template.TEXT and "data.chat_template" not in draft.values:
        notes.add(Notes.caution(PLAIN_NOTE))
    tables = Tables.of(manifest.model_dump())
    notes.add(teaching.system_prompt_notes(tables.data, survey))
    tokenizer = spec_of(tables.model).tokenizer_folder()
    notes.warnings += teaching.document_warnings(tables.model, tables.data, tokenizer, survey)
    return manifest, notes


def with_tuning_rates(manifest: Manifest, draft: Draft, survey: Survey | None) -> tuple[Manifest, Draft]:
    """Return a new run and its draft without the rates of pre-training, if its data has turned out to be examples."""
    if Examples.dominant(survey, manifest.data.get("weights")) is None:
        return manifest, draft
    rates = lowered_rates(draft.own_values, draft.lr)
    return manifest.replace(**as_tables(rates)), draft.with_better_defaults(rates)


def padding_warnings(tokens: int | None, fill: float) -> list[str]:
    """Warn if much of a given ``--tokens`` is padding."""
    if tokens is None or fill >= scaling.FULL:
        return []
    return [
        f"--tokens counts padding, so {format_count(tokens)} are only {format_count(round(tokens * fill))} "
        f"tokens of this data; give --epochs instead, or --tokens {format_count(round(tokens / fill))}"
    ]


def _like_one_process(manifest: Manifest, examples: Examples, survey: Survey) -> dict[str, float]:
    """Return the settings by key with which the nodes of a new run fine-tune a pretrained model as one process does."""
    run = Outline.of(manifest, manifest.budget.rounds)
    is_lora = scaling.is_lora(run.model)
    is_mostly_examples = Examples.dominant(survey, manifest.data.get("weights")) is not None
    tunes_all_weights = not is_lora and scaling.is_pretrained(run.model) and is_mostly_examples
    if not (is_lora or tunes_all_weights) or run.peers == 1 or run.is_narrow:
        return {}
    values: dict[str, float] = {}
    if survey.tally:
        values["inner.other_predictions"] = _other_predictions(manifest, run.peers, examples, survey.tally)
    # All weights keep their rate. Their outer step goes 1.75 to 2.25 times as far as the mean, which is about √peers.
    if tunes_all_weights and _has_short_momentum(manifest, run):
        values["inner.beta1"] = scaling.SHORT_BETA1
    return values


def _other_predictions(manifest: Manifest, peers: int, examples: Examples, tally: Tally) -> int:
    """Return the mean trained tokens in a step of the other nodes.

    A node adds them to the divisor of its loss. Otherwise short examples would weigh more than in one process, and
    small batches would be clipped more. That cost eight nodes 2 % of loss on distilgpt2.
    """
    per_sequence = examples.context * examples.fill * tally.trained / tally.tokens
    others = min(peers, scaling.MAX_RATE_PEERS) - 1  # More would only bring the gradient nearer to AdamW's ε.
    return round(others * int(manifest.inner["batch"]) * per_sequence)


def _has_short_momentum(manifest: Manifest, run: Outline) -> bool:
    """Return whether AdamW's usual β₁ would delay a short run beside its outer momentum."""
    has_both = run.optimizer == ADAMW.name and manifest.outer.momentum > 0
    is_short = run.steps < scaling.SHORT_TUNING_STEPS
    is_worth_it = scaling.gains_from_momentum(run.peers, manifest.budget.rounds) and not run.has_overlap
    return has_both and is_short and is_worth_it


def _with_rehearsal(manifest: Manifest, draft: Draft, examples: Examples | None) -> tuple[Manifest, Notes]:
    tables = Tables.of(manifest.model_dump())
    if manifest.model.get("source") != "hf":
        return manifest, Notes()
    run = rehearsing.Run(tables.model, tables.data, spec_of(tables.model).tokenizer_folder(), tables.model.context)
    epoch = epoch_of(manifest)
    run = rehearsed_run(run, examples, epoch.tokens if epoch else None)
    found = rehearsing.decide(draft.values, run, manifest.stages.count, earlier_rehearsal(draft.values))
    if found.share:
        manifest = _with_rehearsal_recipe(manifest.replace(data={"rehearsal": found.share}), draft)
    return manifest, found.notes


def _with_rehearsal_recipe(manifest: Manifest, draft: Draft) -> Manifest:
    """Return a new run with the recipe for its rehearsal, which was not yet decided when the recipe was derived."""
    following = manifest.tuning.first_values
    if not following:
        return manifest
    with_rate = with_own_keys(manifest, (), has_rate=draft.lr is not None)
    run = Outline.of(with_rate, manifest.budget.rounds, draft.values.keys())
    shape = ModelShape.from_manifest(manifest)
    earlier = derive(shape, replace(run, is_rehearsing=False))
    changed = {key: value for key, value in derive(shape, run).items() if value != earlier[key]}
    values = {key: value for key, value in changed.items() if key not in draft.values}
    return with_following_keys(manifest.replace(**as_tables(values)), following)


def waiting_for_rounds(draft: Draft) -> Draft:
    """Return the draft with nodes that pause for each round, unless the user has said how rounds work."""
    return draft if has_own_rounds(draft) else draft.with_defaults({"round.overlap": 0})


def has_own_rounds(draft: Draft) -> bool:
    """Return whether the user has said how rounds work."""
    return not draft.values.keys().isdisjoint(_OWN_ROUNDS)


def standby_notes(training: int, nodes: int) -> Notes:
    if training >= nodes:
        return Notes()
    notes = Notes.caution(f"nodes: planned for {training}, because this data is too small for more")
    notes.add(Notes.detail(f"  the group size and the quorum follow that; --set round.nodes={nodes} plans for all"))
    return notes


def most_nodes(manifest: Manifest, survey: Survey | None) -> int | None:
    """Return the most nodes that ``--nodes`` can plan for in such a run, if its examples set a limit."""
    examples = Examples.of(survey, manifest.data.get("weights"))
    if examples is None or scaling.is_pretraining(manifest.model) or not (manifest.has_seats and manifest.round_tokens):
        return None
    return scaling.most_trainers(examples.trained(manifest.round_tokens * manifest.budget.rounds, None))


def round_warnings(manifest: Manifest) -> list[str]:
    """Warn if rounds of a given or tied length leave the usual epochs fewer than half of the averages they need."""
    rounds = manifest.budget.rounds
    steps = manifest.round.inner_steps
    if rounds >= scaling.FEW_TUNING_ROUNDS / 2 or steps <= scaling.MIN_INNER_STEPS:
        return []
    return [
        f"the run has only {several(rounds, 'round')} of up to {steps} steps, where fine-tuning needs "
        f"{scaling.FEW_TUNING_ROUNDS}; lower --inner-steps"
    ]


def length_warnings(steps: float) -> list[str]:
    """Warn of a run that has too few steps, although they are small."""
    if steps >= scaling.FEW_STEPS / 2:
        return []
    size = several(round(steps), "step")
    return [f"the run takes only {size}, in which a model learns little; give more data, or train for longer"]


def step_notes(examples: Examples, step: int, steps: float) -> Notes:
    """Describe a run of so many steps of ``step`` sequences, and warn if their size leaves it too few."""
    context = examples.context
    size = f"{several(round(steps), 'step')} of {several(round(step * examples.per_sequence), 'example')}"
    line = f"fine-tuning: about {size}"
    if examples.sources and examples.per_sequence == 1 and not examples.has_weighted_text:
        line += "; the weights are shares of these examples, not of their tokens"
    is_packed = examples.per_sequence >= 2
    is_step_large = is_packed or step > scaling.USUAL_EXAMPLES
    if steps >= scaling.FEW_STEPS / 2 or not is_step_large:
        return Notes([line])
    fix = "give --epochs with --set data.packing=single"
    shortest_context = 1 << max(examples.longest - 1, 7).bit_length()
    if examples.has_weighted_text:
        fix = "train for longer" if shortest_context >= context else f"lower --context to {shortest_context}"
    elif not is_packed:
        fix = "plan for fewer nodes or a smaller --batch"
    elif shortest_context < context:
        fix = f"lower --context to {shortest_context}, or {fix}"
    return Notes([line], [f"the run takes only {size}, in which a model learns little; {fix}"])


def manifest_notes(manifest: Manifest, survey: Survey) -> Notes:
    """Return :func:`step_notes` for a manifest, if it fine-tunes on examples with a divided batch."""
    examples = Examples.of(survey, manifest.data.get("weights"))
    if examples is None or scaling.is_pretraining(manifest.model) or not (manifest.batch and manifest.round_tokens):
        return Notes()
    steps = manifest.round_tokens * manifest.budget.rounds / (manifest.batch * examples.context)
    notes = step_notes(examples, manifest.batch, steps)
    if examples.fill < scaling.FULL and "fill" not in manifest.data:
        notes.lines.append(f"the numbers of tokens include the padding to a context of {examples.context}")
    return notes
