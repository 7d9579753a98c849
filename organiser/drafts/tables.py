"""Reads, checks and reshapes the tables of a manifest that may lack fields."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Annotated, Any

from pydantic import BaseModel, ValidationError, create_model

from atoll.node.models.config import (
    AnyModelConfig,
    InnerConfig,
    ModelConfig,
    descriptions,
    read_model_table,
)
from atoll.node.models.cuts import parse_cuts
from atoll.node.models.data_config import DataConfig
from atoll.node.models.module_config import ModuleConfig
from atoll.protocol.base.errors import ManifestError
from atoll.protocol.base.validation_errors import explain
from atoll.protocol.rules.manifest_file import automatic
from atoll.protocol.rules.stages import MAX_STAGES
from atoll.protocol.rules.tables.settings import TYPED_TABLES, Settings
from atoll.protocol.rules.tables.values import Section
from atoll.protocol.rules.versions import RETIRED

from .spellings import normalised

RETIRED_FIELDS = tuple((table, key) for table, _, key in (name.partition(".") for name in RETIRED))
"""The (table, key) pairs of :data:`.versions.RETIRED`."""


@dataclass(frozen=True)
class Tables:
    """The typed ``[model]``, ``[data]`` and ``[inner]`` tables of a manifest."""

    model: AnyModelConfig
    data: DataConfig
    inner: InnerConfig

    @classmethod
    def of(cls, raw: Mapping[str, Any]) -> Tables:
        """Validate the three tables. Raises one :class:`ManifestError` that lists the problems of all of them."""
        found: list[Any] = []
        problems = []
        readers: dict[str, Callable[[Mapping[str, Any]], Any]] = {
            "model": read_model_table,
            "data": DataConfig.from_table,
            "inner": InnerConfig.from_table,
        }
        for name, read in readers.items():
            table = raw.get(name, {})
            if not isinstance(table, Mapping):
                problems.append(f"{name}: expected a table, found {table!r}")
                continue
            try:
                found.append(read(table))
            except ManifestError as error:
                problems.append(str(error))
        if problems:
            raise ManifestError("; ".join(problems))
        return Tables(*found)


def as_tables(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return values by key as the nested tables of a manifest."""
    tables: dict[str, Any] = {}
    for key, value in settings.items():
        *path, name = key.split(".")
        table = tables
        for step in path:
            table = table.setdefault(step, {})
        table[name] = value
    return tables


def as_values(tables: Mapping[str, object]) -> dict[str, Any]:
    """Return the nested tables of a manifest as values by key. This undoes :func:`as_tables`."""
    values: dict[str, object] = {}
    for name, table in tables.items():
        if isinstance(table, Mapping):
            values |= {f"{name}.{key}": value for key, value in table.items()}
        else:
            values[name] = table
    return values


def stage_count(full: dict[str, Any]) -> int:
    """Return the number of stages that a draft asks for, and normalise its ``[stages]`` table."""
    table = full.get("stages", {})
    model = read_model_table(full.get("model", {}))
    if not isinstance(table, Mapping):
        raise ManifestError(f"stages: expected a table, found {table!r:.80}")
    if not isinstance(model, ModuleConfig) and model.stage is not None:
        raise ManifestError(
            "model.stage: each node chooses its stage, so a manifest cannot specify one; remove the line"
        )
    cut = 1 if isinstance(model, ModuleConfig) else len(parse_cuts(model.cuts)) + 1
    count = table.get("count", cut)
    if type(count) is not int or not 1 <= count <= MAX_STAGES:
        raise ManifestError(f"stages.count: expected a whole number from 1 to {MAX_STAGES}, found {count!r:.80}")
    if cut not in (1, count):
        raise ManifestError(f'model.cuts makes {cut} stages, but stages.count = {count}; write cuts = "auto"')
    if count > 1:
        full["stages"] = {**table, "count": count}
    elif isinstance(model, ModelConfig) and model.bottleneck is not None:
        raise ManifestError("model.bottleneck applies between stages; set count in [stages], or remove it")
    elif table.keys() <= {"count"}:
        full.pop("stages", None)
    return count


def spelled(raw: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables of a draft without its "auto" fields, and with the others spelled as in a manifest."""
    known = descriptions()
    return normalised(without(raw, [(name, key) for name, key in automatic(raw) if key in known.get(name, ())]))


def without(raw: Mapping[str, Any], fields: Collection[tuple[str, str]]) -> dict[str, Any]:
    """Return a copy of ``raw`` without the given (table, key) fields."""
    return {
        name: {key: value for key, value in table.items() if (name, key) not in fields}
        if isinstance(table, Mapping)
        else table
        for name, table in raw.items()
    }


def keys_of(tables: Mapping[str, object]) -> list[str]:
    """Return the dotted names of the fields in the tables."""
    return [f"{name}.{key}" for name, table in tables.items() if isinstance(table, Mapping) for key in table]


def check_rules(fields: Mapping[str, object]) -> None:
    """Check each given field of the protocol's tables on its own. Raises as :meth:`.Draft.from_tables` does."""
    unchecked = ("model", "data", "inner", "owner", "signature")
    tables = {name: value for name, value in without(fields, RETIRED_FIELDS).items() if name not in unchecked}
    try:
        _partial_manifest().model_validate(tables)
    except ValidationError as error:
        raise ManifestError(explain(error, _partial_manifest())) from None


@cache
def _partial_manifest() -> type[BaseModel]:
    """Return a model of the manifest in which every field is optional, and no table has rules between its fields."""
    sections: dict[str, Any] = {
        name: (create_model(name, __base__=Section, **_optional_fields(section, name)), None)
        for name, section in TYPED_TABLES.items()
    }
    return create_model("PartialManifest", __base__=Settings, **_optional_fields(Settings) | sections)


def _optional_fields(model: type[BaseModel], table: str = "") -> dict[str, Any]:
    return {
        name: (Annotated[(field.annotation, *field.metadata)] if field.metadata else field.annotation, None)
        for name, field in model.model_fields.items()
        if (table, name) not in RETIRED_FIELDS
    }
