"""Protocol versions, and the manifest settings that need each of them. This is consensus."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from atoll.protocol.codecs import CODECS

from .field_marks import Since, marked
from .inner_optimizers import INNER_OPTIMIZERS
from .schedules import SCHEDULES
from .stages import StagesSection
from .tables.access_section import AccessSection
from .tables.audit_section import AuditSection
from .tables.budget_section import BudgetSection
from .tables.codec_section import CodecSection
from .tables.outer_section import OuterSection
from .tables.round_section import RoundSection
from .tables.state_section import StateSection
from .tables.tuning_section import TuningSection
from .tables.values import Section

PROTOCOL = 1
"""The protocol version of a manifest that uses no newer feature, so that every release of atoll can join its run."""
COUNTING_PROTOCOL = 7
"""The version from which rejected work earns no credit, whatever ends the run."""
FILES_PROTOCOL = 2
"""The version that introduced pinned model files, sharded data and a user's own module."""
MERGING_PROTOCOL = 3
"""The version that introduced robust merging and group scaling."""
COUNTED_WEIGHT_PROTOCOL = 7
"""The version from which a chain's weight adds up counted tokens instead of stated ones."""
TUNING_PROTOCOL = 7
"""The version from which a server may tune a run, and no line of its transitions outranks one of the owner's."""
COEFFICIENTS_PROTOCOL = 10
"""The version from which a reducer attests its coefficients, and its average must follow exactly from them."""
PADDING_PROTOCOL = 10
"""The version from which a new built-in model gets spare rows beyond its tokenizer. Any version can train them."""
NEWEST_PROTOCOL = 12
"""The highest protocol version that this package speaks. An older node exits with a version error when it meets it."""


class Feature(NamedTuple):
    """A manifest setting that version 1 lacks."""

    version: int
    section: str
    key: str
    value: str | None = None
    """The value that needs the version, or None if every value except zero or an empty one does."""
    is_any_value: bool = False
    """Whether even zero and empty values need the version, because older nodes reject the key itself."""
    usual: int | None = None
    """A nonzero default, which does not need the version."""
    above: int | None = None
    """The highest number that older versions accept."""

    def is_used(self, tables: Mapping[str, Any]) -> bool:
        """Return whether the tables of a manifest use this feature. They need not be valid or complete."""
        table = tables.get(self.section)
        setting = table.get(self.key) if isinstance(table, Mapping) else None
        if self.is_any_value:
            return setting is not None
        if self.above is not None:
            return isinstance(setting, int) and setting > self.above
        if self.value is not None:
            return bool(setting == self.value)
        return bool(setting) and setting != self.usual

    def __str__(self) -> str:
        name = f"{self.section}.{self.key}"
        if self.above is not None:
            return f"{name} above {self.above}"
        return name if self.value is None else f'{name} = "{self.value}"'


TYPED_TABLES: Mapping[str, type[Section]] = {
    "round": RoundSection,
    "outer": OuterSection,
    "codec": CodecSection,
    "state": StateSection,
    "budget": BudgetSection,
    "access": AccessSection,
    "stages": StagesSection,
    "tuning": TuningSection,
    "audit": AuditSection,
}


def _marked_choices() -> dict[str, dict[str, int]]:
    """Return the versions that the fields of the typed tables declare for their choices."""
    found: dict[str, dict[str, int]] = {}
    for section, table in TYPED_TABLES.items():
        for key, since in marked(table, Since, f"{section}."):
            for choice in since.choices:
                found.setdefault(key, {})[choice] = since.version
    return found


CHOICES: Mapping[str, Mapping[str, int]] = {
    **_marked_choices(),
    "inner.optimizer": {name: optimizer.version for name, optimizer in INNER_OPTIMIZERS.items()},
    "codec.name": {name: codec.protocol for name, codec in CODECS.items()},
    "inner.decay": {name: schedule.version for name, schedule in SCHEDULES.items()},
    # The node declares these fields, but every peer must know their versions.
    "model.source": {"hf": 2, "module": 2},
    "model.base_dtype": {"float32": 2, "bfloat16": 2, "nf4": 2},
    "data.source": {"stdlib": 1, "text": 1, "files": 2, "hub": 2, "private": 2},
    "data.unit": {"sequence": 1},
    "data.loss_on": {"answers": 4, "all": 4},
    "data.packing": {"best-fit": 4, "single": 4},
    "data.overlong": {"truncate": 4, "drop": 4},
}
"""The protocol version of every value of every field that has choices, by the field's dotted name."""
_IMPLIED = {
    "model.source": FILES_PROTOCOL,
    "model.base_dtype": FILES_PROTOCOL,
    "data.source": FILES_PROTOCOL,
    "stages.activations": 3,
    "data.loss_on": 4,
    "data.packing": 4,
    "data.overlong": 4,
}
"""Up to these versions, a choice occurs only with something else that needs its version: the model's or the data's
files, stages, or ``data.examples``. Released nodes do not check such a choice, so it must not become a feature."""


def _choice_features() -> Iterator[Feature]:
    for key, versions in CHOICES.items():
        section, name = key.split(".")
        for choice, version in versions.items():
            if version > _IMPLIED.get(key, PROTOCOL):
                yield Feature(version, section, name, choice)


FEATURES: tuple[Feature, ...] = (
    *(
        Feature(since.version, section, key, usual=since.usual, above=since.above)
        for section, table in TYPED_TABLES.items()
        for key, since in marked(table, Since)
        if not since.choices
    ),
    *_choice_features(),
    # The other fields that the node declares.
    Feature(4, "model", "layer_hashes"),
    Feature(4, "data", "examples"),
    Feature(4, "data", "epoch_units", is_any_value=True),
    Feature(4, "model", "multimodal", is_any_value=True),
    Feature(4, "model", "processor_hash", is_any_value=True),
    Feature(4, "model", "router_aux_loss_coef", is_any_value=True),
    Feature(4, "model", "pretrained_hash", is_any_value=True),
    Feature(4, "inner", "schedule_start"),
    Feature(4, "inner", "schedule_done"),
    Feature(5, "model", "lora_tokens", is_any_value=True),
    Feature(5, "model", "added_rows", is_any_value=True),
    Feature(5, "model", "dequantize", is_any_value=True),
    Feature(5, "data", "reader", is_any_value=True),
    Feature(6, "data", "reader", above=2),
    Feature(7, "data", "reader", above=3),
    Feature(7, "model", "license_hash", is_any_value=True),
    Feature(8, "data", "sampling", is_any_value=True),
    Feature(8, "data", "mix_mb", is_any_value=True),
    Feature(9, "data", "rehearsal", is_any_value=True),
    Feature(9, "data", "fill", is_any_value=True),
    Feature(9, "data", "hold_out", is_any_value=True),
    Feature(10, "data", "sampling", above=2),
    Feature(10, "data", "system_prompt", is_any_value=True),
    Feature(10, "data", "too_small", is_any_value=True),
    Feature(11, "data", "converters", is_any_value=True),
    Feature(12, "data", "reader", above=4),
    Feature(12, "data", "converters", above=3),
)


def lowest_version(tables: Mapping[str, Any]) -> int:
    """Return the lowest protocol version that has every feature in the tables of a manifest."""
    return max((feature.version for feature in FEATURES if feature.is_used(tables)), default=PROTOCOL)


def version_of(key: str, value: object = True) -> int:
    """Return the protocol version that one setting needs.

    Args:
        key: The dotted name of the field.
        value: Its value. The default stands for the oldest use of a field that has no choices.
    """
    if key in CHOICES:
        return CHOICES[key][str(value)]
    section, _, name = key.partition(".")
    return lowest_version({section: {name: value}})


def check_version(tables: Mapping[str, Any], version: int) -> None:
    """Raise :class:`ValueError` if the tables use a feature that protocol ``version`` lacks."""
    for feature in sorted(FEATURES, key=lambda feature: feature.version):
        if feature.version > version and feature.is_used(tables):
            raise ValueError(f"{feature} needs protocol = {feature.version}, found protocol = {version}")
