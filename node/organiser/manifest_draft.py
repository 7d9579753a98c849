"""What a manifest's author need not write: derived fields, and what is usual for the rest.

``atoll manifest new`` and ``atoll swarm`` make manifests here, ``manifest sign`` completes hand-written ones, and
``manifest check`` compares what stands in one with what it must be.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from atoll.node.data.pinning import Paths, data_table, join_paths
from atoll.node.models.config import (
    to_toml,
)
from atoll.node.models.files import looking_in
from atoll.node.models.presets import DEFAULT_PRESET, PRESETS
from atoll.protocol.base.errors import ManifestError, VersionError
from atoll.protocol.rules.manifest import (
    Manifest,
    automatic,
    read_manifest_file,
    read_toml,
)
from atoll.protocol.sync.files import files_beside

from .manifest_defaults import (
    CAP_ROUNDS,
    CHOSEN,
    DERIVED,
    LEASE_GROWTH,
    LEASE_ROUNDS,
    LOW_RANK,
    LOW_RANK_FEEDBACK,
    PINNED,
    ROUNDS,
    SPARSE_FEEDBACK,
    SPARSE_OUTER,
    SQUARED_CAP_ROUNDS,
    Tables,
    complete,
    initial_digest,
    without,
)
from .manifest_verify import anew, data_here, verify
from .model_pins import MODEL_PINS, inner_defaults

__all__ = [
    "CAP_ROUNDS",
    "CHOSEN",
    "DERIVED",
    "LEASE_GROWTH",
    "LEASE_ROUNDS",
    "LOW_RANK",
    "LOW_RANK_FEEDBACK",
    "PINNED",
    "ROUNDS",
    "SPARSE_FEEDBACK",
    "SPARSE_OUTER",
    "SQUARED_CAP_ROUNDS",
    "Tables",
    "anew",
    "complete",
    "data_here",
    "draft",
    "initial_digest",
    "naming",
    "new_manifest",
    "read_draft",
    "read_template",
    "unusual",
    "verify",
    "with_inner_steps",
    "with_token_budget",
]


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
    **sections: Mapping[str, Any],
) -> Manifest:
    """A complete, unsigned manifest. What is left out is as usual.

    data: ``"stdlib"``, ``"private"``, or one or more folders, files or ``hf://`` names.
    val_data: the validation data; text_field: the column that holds the text.
    lr: peak rate of the chosen optimizer (Muon's rate of the matrices, or AdamW's).
    tokens: the token budget of the run, instead of ``rounds``; peers: how many nodes are expected to share it.
    model, inner, sections (round, outer, codec, state, budget, access): further fields of these tables.

    Raises:
        ManifestError: a field is wrong.
        DataError: there is no usable text.
    """
    rates = dict(inner or {})
    table = _given(seed=seed) | dict(model or {})
    optimizer = optimizer or rates.get("optimizer") or inner_defaults(table).get("optimizer")
    raw: dict[str, Any] = {
        "name": name,
        "model": table if "source" in table else {"preset": preset} | table,
        "data": data_table(
            data, val_data, text_field, is_bytes=not table.keys() & {"source", "tokenizer", "tokenizer_hash"}
        ),
        "inner": rates | _given(optimizer=optimizer, batch=batch, **{_rate(optimizer): lr}),
        "round": _given(
            inner_steps=inner_steps,
            overlap=overlap,
            fragments=fragments,
            by=by,
            every=every,
            quorum=quorum,
            max_group=max_group,
            average=average,
            weights=weights,
        ),
        "codec": _given(name=codec, rank=rank),
        "budget": _given(rounds=rounds),
    }
    for key, values in sections.items():
        raw[key] = {**raw.get(key, {}), **values}
    manifest = Manifest.from_dict(complete(raw))
    return manifest if tokens is None else with_token_budget(manifest, tokens, peers or manifest.round.quorum)


def with_inner_steps(manifest: Manifest, steps: int) -> Manifest:
    """Return ``manifest`` with another number of inner steps, and the leases and weight cap that follow from it."""
    raw = without(manifest.model_dump(exclude={"owner", "signature"}), ROUNDS)
    raw["round"]["inner_steps"] = steps
    return Manifest.from_dict(complete(raw))


def with_token_budget(manifest: Manifest, tokens: int, peers: int) -> Manifest:
    """Return ``manifest`` changed so that its run ends after about ``tokens`` tokens, however many nodes take part.

    A round becomes due when all peers together have trained a fixed share of the budget. That share is what ``peers``
    nodes train in ``inner_steps`` steps, unless the manifest already makes rounds due by tokens.
    """
    rules = manifest.round
    if rules.by == "time":
        raise ManifestError("rounds that are due by time cannot have a token budget; leave out --by or --tokens")
    step = int(manifest.inner["batch"]) * int(manifest.model["context"])
    if tokens < step * peers:
        raise ManifestError(
            f"a budget of {tokens:,} tokens is less than one step of {peers} nodes ({step * peers:,} tokens); raise "
            "--tokens, or lower --batch or --context"
        )
    rounds = -(-tokens // int(rules.every or min(peers, rules.max_group) * rules.inner_steps * step))
    every = rules.every or -(-tokens // rounds)
    return manifest.replace(round={"by": "tokens", "every": every, "grace": 0.0}, budget={"rounds": rounds})


def draft(manifest: Manifest) -> str:
    """An unsigned manifest as a file to be edited: what follows from other fields is "auto" there, so that it follows
    from what they are changed to, too."""
    preset = PRESETS.get(str(manifest.model.get("preset")), {})
    sized = [("model", key) for key, value in preset.items() if manifest.model.get(key) == value]
    chosen = CHOSEN - unusual(manifest, CHOSEN).keys()
    return to_toml(manifest, (*DERIVED, *PINNED, *MODEL_PINS, *sized, *chosen))


def unusual(manifest: Manifest, fields: Collection[tuple[str, str]]) -> dict[tuple[str, str], Any]:
    """Those of these fields, of other tables than [state], that have not what a new manifest would have for the rest,
    and what that is."""
    raw = manifest.model_dump(exclude={"owner", "signature"})
    usual = complete(without(raw, fields))
    return {(t, key): usual[t].get(key) for t, key in fields if usual[t].get(key, raw[t][key]) != raw[t][key]}


def read_draft(path: str | os.PathLike[str], data: Paths | None = None) -> Manifest:
    """A manifest file, which may be a draft: what is "auto" there is computed. data: where the text is, instead of
    where a draft says.

    Errors as :meth:`Manifest.load`, and :class:`DataError` where the training data of a draft cannot be read."""
    with naming(path):
        raw = read_toml(read_manifest_file(path))
    if not automatic(raw):
        return Manifest.load(path)
    if data is not None and isinstance(table := raw.get("data"), dict) and "path" in table:
        table["path"] = str(data) if table.get("source") == "text" and isinstance(data, Path) else join_paths(data)
    with naming(path):
        return Manifest.from_dict(complete(raw))


def read_template(path: str | os.PathLike[str], data: Paths | None = None) -> Manifest:
    """A manifest file, or a draft, that trials start from: their number of rounds is their own, so all is checked but
    what depends on that. An edited file whose other fields are still of the earlier model would give wrong results.

    Arguments as of :func:`read_draft`, and errors as of that and :func:`verify`."""
    manifest = read_draft(path, data)
    with naming(path), looking_in(files_beside(Path(path))):
        verify(manifest, trial=True)
    return manifest


@contextlib.contextmanager
def naming(file: str | os.PathLike[str]) -> Iterator[None]:
    """Puts the file's name in front of what is wrong in it."""
    try:
        yield
    except (ManifestError, VersionError) as error:
        if str(file) in str(error):
            raise
        raise type(error)(f"{file}: {error}") from None


def _rate(optimizer: str | None) -> str:
    return "adamw_lr" if optimizer in ("adamw", "adamw8bit") else "lr"


def _given(**values: Any) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value is not None}
