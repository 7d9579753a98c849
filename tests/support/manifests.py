"""Makes a complete manifest from keyword arguments, for tests and benchmarks."""

from collections.abc import Mapping
from typing import Any

from atoll.node.data.paths import Paths
from atoll.node.models.presets import DEFAULT_PRESET
from atoll.organiser.data.pinning import data_table
from atoll.organiser.drafts.flags import PLAIN_FLAGS
from atoll.organiser.drafts.manifest_draft import build_manifest, rate_key, reads_bytes
from atoll.organiser.drafts.tables import as_tables
from atoll.protocol.rules.manifest import Manifest


def new_manifest(
    name: str = "demo",
    *,
    preset: str = DEFAULT_PRESET,
    data: Paths = "stdlib",
    val_data: Paths | None = None,
    text_field: str | None = None,
    optimizer: str | None = None,
    lr: float | None = None,
    batch: int | None = None,
    seed: int | None = None,
    inner_steps: int | None = None,
    overlap: int | None = None,
    fragments: int | None = None,
    by: str | None = None,
    every: float | None = None,
    quorum: int | None = None,
    max_group: int | None = None,
    average: str | None = None,
    weights: str | None = None,
    codec: str | None = None,
    rank: int | None = None,
    rounds: int | None = None,
    tokens: int | None = None,
    peers: int | None = None,
    model: Mapping[str, Any] | None = None,
    inner: Mapping[str, Any] | None = None,
    digest: bool = True,
    scaled: bool = False,
    **sections: Mapping[str, Any],
) -> Manifest:
    """Return a complete, unsigned manifest, with defaults for whatever is not given.

    Arguments that are not listed here are those of :func:`build_manifest`, or set the manifest field of the same name.

    Args:
        data: ``"stdlib"``, ``"private"``, or one or more folders, files or ``hf://`` names.
        val_data: The validation data.
        text_field: The column that holds the text.
        lr: The peak learning rate of the chosen optimizer: Muon's rate for the matrices, or AdamW's.
        codec: The name of the codec.
        model: Further fields of ``[model]``.
        inner: Further fields of ``[inner]``.
        sections: Further fields of ``round``, ``outer``, ``state``, ``budget``, ``access`` and ``stages``.

    Raises:
        ManifestError: A field is invalid.
        DataError: There is no usable text.
    """
    arguments = {
        "name": name,
        "optimizer": optimizer,
        "batch": batch,
        "seed": seed,
        "inner_steps": inner_steps,
        "overlap": overlap,
        "fragments": fragments,
        "by": by,
        "every": every,
        "quorum": quorum,
        "max_group": max_group,
        "average": average,
        "weights": weights,
        "codec": codec,
        "rank": rank,
        "rounds": rounds,
    }
    raw = as_tables({key: arguments[flag] for flag, key in PLAIN_FLAGS.items() if arguments.get(flag) is not None})
    raw["model"] = raw.get("model", {}) | dict(model or {})
    if "source" not in raw["model"]:
        raw["model"].setdefault("preset", preset)
    raw["data"] = data_table(data, val_data, text_field, is_bytes=reads_bytes(raw["model"]))
    raw["inner"] = dict(inner or {}) | raw.get("inner", {})
    if lr is not None:
        raw["inner"][rate_key(raw["model"], raw["inner"])] = lr
    for key, values in sections.items():
        raw[key] = {**raw.get(key, {}), **values}
    return build_manifest(raw, tokens=tokens, peers=peers, digest=digest, scaled=scaled)
