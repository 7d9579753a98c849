"""Completes and checks the stages of a draft: the cuts, each stage's initial weights, and the ``[stages]`` table."""

import os
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from atoll.node.hub.access import cache_home, check_space, noted_digest, temporary_cache
from atoll.node.models import files
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import AnyModelConfig, HFModelConfig, InnerConfig, read_model_table
from atoll.node.models.huggingface.derived_files import derived_file
from atoll.node.models.layer_files import file_of
from atoll.node.models.staged import StagedSpec, check_family, parts_of
from atoll.protocol.base.errors import ManifestError
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.stages import MAX_FRAME_VALUES, initial_digest_of
from atoll.protocol.wire.messages import NO_DIGEST

from .model_pins import check_model, pin_layers, pin_model, pin_model_config, pin_without_weights

STAGE_FIELDS = (
    ("model", "cuts"),
    ("model", "stage_hashes"),
    ("model", "layer_hashes"),
    ("stages", "in_flight"),
    ("stages", "parameters"),
    ("stages", "theta0"),
)
"""The fields that follow from the number of stages and the model."""
IN_FLIGHT_PER_STAGE = 3
"""The default number of micro-batches in a lane, per stage. It hides a delay per hop of one micro-batch's compute."""
_OWN_KEYS = ("cuts", "stage_hashes", "layer_hashes", "bottleneck", "init_from")

Digest = Callable[[AnyModelConfig, ChunkLayout], str]


def cut_model(table: Mapping[str, Any], count: int) -> dict[str, Any]:
    """Return a pinned ``[model]`` table with its cuts. Initial weights that come from files are pinned by stage.

    Raises:
        ManifestError: The model cannot be cut into that many stages.
    """
    if "cuts" in table and not read_model_table(table).unpinned():
        return dict(table)
    whole = {key: value for key, value in table.items() if key not in _OWN_KEYS}
    is_by_layer = False
    if whole.get("source") == "hf":  # Refuse the architecture before its weights are downloaded.
        pin_model_config(whole)
        config = read_model_table(whole)
        assert isinstance(config, HFModelConfig)
        check_family(config)
        has_weights = "stage_hashes" in table or {"init_from", "weights_hash"} <= table.keys()
        has_frozen = bool(config.lora_rank or config.multimodal)
        is_by_layer = "layer_hashes" in table or has_frozen or not has_weights
    if is_by_layer and not whole.get("from_scratch"):
        pin_without_weights(whole)
    else:
        whole = pin_model(whole)
    parts = parts_of(spec_of(read_model_table(whole)))
    cut = {"cuts": ",".join(map(str, parts.balanced_cuts(count))), **table, **whole}
    if "tied" in cut:
        cut["tied"] = False
    spec = _staged(cut)
    if bare := [index for index in range(spec.count) if not spec.stage(index).parameters]:
        raise ManifestError(f"model.lora_targets gives stage {bare[0]} no adapter; add targets, or use fewer stages")
    if is_by_layer and "layer_hashes" not in cut:
        spec = _staged(cut := cut | {"layer_hashes": pin_layers(spec)})
    if "stage_hashes" in spec.config.unpinned():
        if "init_from" in cut:
            cut["init_from"] = str(Path(os.path.expanduser(cut["init_from"])).absolute())
        cut["stage_hashes"] = ",".join(_store_stages(spec, cut.get("init_from")))
    check_model(read_model_table(cut))
    return cut


def _staged(table: Mapping[str, Any]) -> StagedSpec:
    spec = spec_of(read_model_table(table))
    assert isinstance(spec, StagedSpec)
    return spec


def untying_notice(asked: Mapping[str, Any], signed: Manifest) -> list[str]:
    """Return the notice that the stages have separated tied embeddings, if they have. ``asked`` is ``[model]``."""
    spec = spec_of(read_model_table(signed.model))
    if not isinstance(spec, StagedSpec) or spec.has_adapters or not (asked.get("tied") is True or spec.parts.is_tied):
        return []
    return [
        "the embedding and the output head are in different stages, so they are no longer tied; the head becomes a "
        f"matrix of its own with {spec.parts.head[-1].size:,} parameters"
    ]


def _store_stages(spec: StagedSpec, init_from: str | None) -> list[str]:
    """Write each stage's initial weights into the file store, and return the hashes of their listings."""
    from safetensors.numpy import save_file

    from atoll.organiser.exports.saved_weights import read_initial

    check_space(cache_home(), 4 * spec.parameters, "the initial weights of the stages")
    given = read_initial(Path(init_from), spec.base) if init_from is not None else None
    if given is not None and spec.has_adapters:
        spec.flatten(given)  # This refuses an adapter with further tensors.
    read = given.get if given is not None else _pretrained_reader(spec)
    embedding, head = spec.parts.embedding[0].name, spec.parts.head[-1].name
    hashes = []
    for stage in map(spec.stage, range(spec.count)):
        found = {tensor.name: read(tensor.name) for tensor in stage.tensors}
        if head in found and found[head] is None:
            found[head] = read(embedding)
        params = stage.flatten({name: values for name, values in found.items() if values is not None})
        with files.cache_errors():
            cache_home().mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=cache_home()) as folder:
                save_file(stage.unflatten(params), path := Path(folder, files.INITIAL_FILE))
                hashes.append(files.add_part({files.INITIAL_FILE: path}))
    return hashes


def _pretrained_reader(spec: StagedSpec) -> Callable[[str], NDArray[Any] | None]:
    """Return a function that reads one tensor of the pinned weights, so that the whole model is never in memory."""
    from safetensors import SafetensorError, safe_open

    paths = sorted(files.folder_of(spec.base.config.pins()["weights"]).glob("*.safetensors"))

    def read(name: str) -> NDArray[Any] | None:
        for path in paths:
            try:
                with safe_open(path, "pt") as file:
                    if name in file.keys():  # noqa: SIM118 (the file is no mapping)
                        return file.get_tensor(name).float().numpy()
            except SafetensorError as error:
                raise ManifestError(f"the model's {path.name} cannot be read: {error}; restore the file") from None
        return None

    return read


def complete_stages(full: dict[str, Any], spec: StagedSpec, digest: Digest | None) -> None:
    """Add the derived fields of ``[stages]``, and ``state.theta0``, to a draft whose other tables are complete.

    Args:
        full: The draft.
        spec: Its model.
        digest: Computes the digest of a stage's initial state. With None, missing digests are all zeros.
    """
    table = full["stages"]
    table.setdefault("in_flight", IN_FLIGHT_PER_STAGE * spec.count)
    table.setdefault("parameters", [spec.stage(index).parameters for index in range(spec.count)])
    if "theta0" in table and full["state"]["theta0"] != NO_DIGEST.hex():
        return
    table["theta0"] = [NO_DIGEST.hex()] * spec.count
    if digest is not None:
        table["theta0"] = _digests(Manifest.from_dict(full | {"owner": "", "signature": ""}), digest)
        full["state"]["theta0"] = initial_digest_of(table["theta0"])


def _digests(manifest: Manifest, digest: Digest) -> list[str]:
    return [_stage_digest(stage, digest) for stage in manifest.stage_manifests]


def _stage_digest(stage: Manifest, digest: Digest) -> str:
    """Return the digest of a stage's initial state. Of pretrained layers that it needs, only the result is kept."""
    model = read_model_table(stage.model)
    pins = model.pins()
    if not isinstance(model, HFModelConfig) or model.lora_rank or "weights" not in pins or "initial" in pins:
        return digest(model, stage.layout)
    layout = stage.state.model_dump(exclude={"theta0"}), stage.round.fragments, stage.round.packing, stage.codec.rank
    note = derived_file(".digest", pins["config"], pins["weights"], layout, model.added_rows)
    with files.cache_errors():
        if noted_digest(note) is None:
            with files.new_file(note) as temporary, files.looking_in(files.stored("")), temporary_cache():
                temporary.write_text(digest(model, stage.layout))
        return note.read_text()


def stage_problems(manifest: Manifest, model: AnyModelConfig, inner: InnerConfig, digest: Digest | None) -> list[str]:
    """Return what is wrong with the stages of a manifest. With ``digest``, the initial states are checked too."""
    spec, stages = spec_of(model), manifest.stages
    again = 'write "auto" for cuts in [model] and for parameters and theta0 in [stages] and [state], and sign again'
    if not isinstance(spec, StagedSpec):
        return [] if stages.count == 1 else [f"model.cuts: missing; {again}"]
    if [spec.stage(index).parameters for index in range(spec.count)] != list(stages.parameters):
        return [f"stages.parameters: these are not the sizes of the stages that model.cuts makes; {again}"]
    problems = []
    if not all(map(_lists_its_blocks, map(spec.stage, range(spec.count)))):
        problems.append(
            'model.layer_hashes: these are not the stages that model.cuts makes; write "auto", and sign again'
        )
    if stages.micro_batch > inner.batch:
        problems.append(f"stages.micro_batch = {stages.micro_batch} exceeds inner.batch = {inner.batch}")
    if (values := stages.micro_batch * model.context * spec.width) > MAX_FRAME_VALUES:
        problems.append(
            f"a micro-batch has {values:,} activations, and {MAX_FRAME_VALUES:,} are allowed; lower "
            "stages.micro_batch or model.context"
        )
    if digest is not None:
        digests = _digests(manifest, digest)
        if (digests, initial_digest_of(digests)) != (list(stages.theta0), manifest.state.theta0):
            problems.append(f"stages.theta0: these are not the digests of the stages' initial states; {again}")
    return problems


def _lists_its_blocks(stage: StagedSpec) -> bool:
    """Return whether the listing of a stage's layers has its blocks, as far as this machine knows."""
    pin = stage.config.pins().get("weights")
    if pin is None or stage.config.stage is None or not files.stored(pin.digest).exists():
        return True
    listed = {file.name for file in files.listing(pin)}
    return all(file_of(f"layers.{number}") in listed for number in stage.blocks[stage.config.stage])


def describe_stages(manifest: Manifest) -> list[str]:
    """Return the lines that summarise the stages of a manifest, if it has any."""
    spec, stages = spec_of(read_model_table(manifest.model)), manifest.stages
    if not isinstance(spec, StagedSpec):
        return []
    lines = [
        f"stage {index}: {f'layers {blocks[0]} to {blocks[-1]}' if len(blocks) > 1 else f'layer {blocks[0]}'}, "
        f"{size:,} parameters"
        + (f" in adapters, {spec.stage(index).total_parameters - size:,} frozen" if spec.has_adapters else "")
        for index, (blocks, size) in enumerate(zip(spec.blocks, stages.parameters, strict=True))
    ]
    lanes = manifest.round.quorum
    noun = "lanes" if lanes > 1 else "lane"
    return [
        *lines,
        f"lanes: {spec.width} {stages.activations} values per token cross each cut; training needs {lanes} "
        f"{noun} of {spec.count} nodes, {lanes * spec.count} nodes in all",
    ]
