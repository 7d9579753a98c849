"""Checks a manifest against its model and its data, which the protocol's own validation cannot do."""

from pathlib import Path

from atoll.node.data.corpus import load
from atoll.node.data.pinned import locate_copy, read_pinned
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import ModelConfig
from atoll.node.models.data_config import DataConfig
from atoll.node.models.module_config import is_module
from atoll.node.models.presets import DEFAULT_PRESET, PRESETS
from atoll.organiser.data.preparation.pinned import find_originals
from atoll.protocol.base.errors import DataError, ManifestError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_file import AUTO
from atoll.protocol.sync.file_list import local_paths, locate_text, parse_index, parse_text_list

from .manifest_defaults import DERIVED, PINNED, ROUNDS, initial_digest, packing_problem
from .model_pins import check_model
from .rehearsing import rehearsal_problem
from .stage_drafts import stage_problems
from .tables import Tables


def verify(manifest: Manifest, *, trial: bool = False, digest: bool = True) -> Tables:
    """Check the node's tables and the fields derived from them. :func:`data_here` checks the training data.

    Args:
        manifest: The manifest to check.
        trial: Skip the checks that depend on the number of rounds, because the caller will change it.
        digest: Whether to check ``state.theta0``, which builds the initial weights.

    Raises:
        ManifestError: The manifest is inconsistent. The message lists every problem.
    """
    tables = Tables.of(manifest.model_dump())
    problems: list[str] = []
    check_model(tables.model)
    model = spec_of(tables.model)
    parameters = model.parameters
    state, round_ = manifest.state, manifest.round
    problems += filter(None, [packing_problem(tables.data, tables.model), rehearsal_problem(tables)])
    if isinstance(tables.model, ModelConfig):
        preset = PRESETS[tables.model.preset]
        sizes = {key: getattr(tables.model, key) for key in preset}
        if sizes != preset and (other := next((name for name in PRESETS if PRESETS[name] == sizes), None)):
            problems.append(
                f'model.preset = "{tables.model.preset}", and the sizes are those of "{other}"; write preset = '
                f'"{other}", or {anew(manifest, "model", "state")}'
            )
    if tables.data.source == "text" and tables.data.python is not None:
        problems.append(
            f'data.files with source = "text" is still the hash of the standard library; {anew(manifest, "data")}'
        )
    if state.parameters != parameters:
        problems.append(
            f"state.parameters: the model has {parameters}, found {state.parameters}; if you have changed the model, "
            f"{anew(manifest, 'state')}"
        )
    elif state.layers and state.layers != model.layer_sizes:
        problems.append("state.layers: these are not the sizes of the model's tensors; delete the line and sign again")
    elif state.columns and state.columns != model.columns:
        problems.append(
            "state.columns: these are not the columns of the model's tensors; delete the line and sign again"
        )
    elif digest and manifest.stages.count == 1:
        expected = initial_digest(tables.model, manifest.layout)
        if state.theta0 != expected:
            problems.append(
                f"state.theta0: the model's initial state has the digest {expected}, found {state.theta0}; if you have "
                f"changed the model, {anew(manifest, 'state')}"
            )
    problems += stage_problems(manifest, tables.model, tables.inner, initial_digest if digest else None)
    if state.buffers != model.buffers:
        problems.append(f"state.buffers: the model has {model.buffers}, found {state.buffers}; delete the line")
    if state.exact and not is_module(manifest.model):
        problems.append("state.exact is only for a model of your own (atoll.create_run); delete the line")
    if round_.average == "radial" and state.embeddings != model.embedding_numbers:
        problems.append(
            f"state.embeddings: those of the model are {list(model.embedding_numbers)}, found "
            f"{list(state.embeddings)}; delete the line and sign again"
        )
    problems += setting_problems(manifest, tables, trial=trial)
    if problems:
        raise ManifestError("; ".join(problems))
    return tables


def setting_problems(manifest: Manifest, tables: Tables, *, trial: bool = False) -> list[str]:
    """Return the problems that :func:`verify` finds without the model's files."""
    round_, problems = manifest.round, []
    if not manifest.is_outdated and round_.mix != (usual := Manifest.SUGGESTED["round"]["mix"]):
        problems.append(f'round.mix = {round_.mix} does nothing, because merge = "mix" is retired; leave mix = {usual}')
    before = len(problems)
    units = round_.inner_steps * tables.inner.batch
    ahead = units + round_.overlap * tables.inner.batch
    if round_.max_lease < units:
        problems.append(
            f"round.max_lease = {round_.max_lease} is below inner_steps × batch = {units}: no node could ever finish "
            "its inner steps"
        )
    elif round_.max_lease < ahead:
        problems.append(
            f"round.max_lease = {round_.max_lease} is below (inner_steps + overlap) × batch = {ahead}: no node would "
            "have samples for the steps of the overlap"
        )
    if round_.weight_cap < (tokens := units * tables.model.context):
        problems.append(
            f"round.weight_cap = {round_.weight_cap} is below inner_steps × batch × context = {tokens}, the tokens of "
            f"one round: all contributions would have the same weight; the minimum is {tokens}"
        )
    if round_.first_lease // 2 < tables.inner.batch:
        problems.append(
            f"round.first_lease = {round_.first_lease} is below two steps of batch = {tables.inner.batch} samples: a "
            "new node might never take a step"
        )
    if len(problems) > before:
        problems[-1] += f". To use the defaults, {anew(manifest, 'round')}"
    # The protocol allows the following, so that a trial can shorten the run.
    rounds, codec = manifest.budget.rounds, manifest.codec
    if manifest.outer.period > rounds and not trial:
        problems.append(
            f"outer.period = {manifest.outer.period} exceeds budget.rounds = {rounds}: the run would end before its "
            f"momentum is first updated; the maximum is {rounds}"
        )
    if codec.window >= rounds and not trial:
        problems.append(
            f"codec.window = {codec.window} with budget.rounds = {rounds}: the run would end before its rank is "
            f"first estimated; {f'the maximum is {rounds - 1}' if rounds > 1 else 'leave it out, with codec.kept'}"
        )
    try:
        manifest.check_data()
    except ManifestError as error:
        problems.append(str(error))
    return problems


def anew(manifest: Manifest, *sections: str) -> str:
    """Return the advice, for an error message, on how to recompute the derived fields of the given tables."""
    sizes = [("model", key) for key in PRESETS[DEFAULT_PRESET]]
    written = manifest.written()
    parts = []
    for section in sections:
        derived = ROUNDS if section == "round" else (*sizes, *DERIVED, *PINNED)
        keys = [key for name, key in derived if name == section and key in written[section]]
        parts.append(", ".join(f'{key} = "{AUTO}"' for key in keys) + f" in [{section}]")
    return f"write {' and '.join(parts)}, and sign again"


def data_here(config: DataConfig, context: int, folder: Path | None = None) -> str | None:
    """Return why this machine cannot train on the pinned data, or None if it can.

    Args:
        config: The ``[data]`` table.
        context: The number of tokens in one sequence.
        folder: The manifest's folder of pinned files, which may hold the list of data files.
    """
    config = config.located(folder)
    listed = read_pinned(config, *([folder / str(config.files)] if folder is not None else []))
    roots = local_paths(config.path, config.val_path)
    try:
        if config.source == "files" and listed is None:
            return "the list of data files is missing from the manifest's .files folder; copy that folder here"
        if config.source == "files" and listed is not None:
            locate_copy(parse_index(listed), roots, folder=folder)
            if any(root.exists() for root in roots):  # The prepared files would hide an edit from their owner.
                find_originals(str(config.files), roots, folder)
        elif not config.is_sharded:
            if listed is not None and config.path is not None:
                locate_text(parse_text_list(listed), [Path(config.path)])  # This names a file that differs.
            load(config, context)
    except DataError as error:
        return str(error)
    return None
