"""The settings of a run before they are signed."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from atoll.node.models.config import AnyModelConfig, InnerConfig, manifest_fields
from atoll.node.models.data_config import DataConfig
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.stages import StagesSection
from atoll.protocol.rules.tables.budget_section import BudgetSection
from atoll.protocol.rules.tables.codec_section import CodecSection
from atoll.protocol.rules.tables.outer_section import OuterSection
from atoll.protocol.rules.tables.round_section import RoundSection
from atoll.protocol.rules.tables.values import Section
from atoll.protocol.rules.versions import PROTOCOL

from .flags import FLAG_OF, FLAGS, MODEL_FLAGS
from .model_choice import ModelChoice
from .tables import Tables, as_tables, as_values, check_rules, spelled, stage_count


@dataclass(frozen=True)
class Draft:
    """Some fields of a manifest, by keys such as ``round.quorum``, and which of them its author has set.

    A draft comes from a command line (:func:`.from_flags.read_flags`), a file or :func:`atoll.create_run`. It gains
    defaults until it becomes a :class:`Manifest`, which checks the rules between its fields.

    Attributes such as :attr:`round` give a table typed, with the usual default for a field that it lacks. Derived
    fields, such as ``round.weight_cap``, have none. A command line only names the model and the data, as in
    ``data.path = ["corpus"]``, so its :attr:`model`, :attr:`data` and :attr:`inner` cannot be read yet.
    :mod:`.draft_to_manifest` turns those names into tables.

    Args:
        values: The values by key.
        own: The keys that the author has set. The others have defaults.
        assigned: Those of ``own`` that were given with ``--set``, and not with a flag.
        lr: The value of ``--lr``, whose key depends on the optimizer.
        tokens: The length of the run in tokens. It becomes rounds once the size of a step is known.
        epochs: The length of the run in passes over its data, instead of ``tokens``.
        peers: The number of nodes among which a new run divides its tokens.
        is_planned: Whether ``tokens`` is the budget of a plan, and not what the author has typed.
        wants_bytes: Whether ``--tokenizer bytes`` was given. A manifest says that by naming no tokenizer.
        has_link: Whether the run is one by link. ``access.admit`` is then ``ticket``.
    """

    values: Mapping[str, Any] = field(default_factory=dict)
    own: frozenset[str] = frozenset()
    assigned: frozenset[str] = frozenset()
    lr: float | None = None
    tokens: int | None = None
    epochs: float | None = None
    peers: int | None = None
    is_planned: bool = False
    wants_bytes: bool = False
    has_link: bool = False

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> Draft:
        """Return the draft whose author has set all of ``values``."""
        return cls(values, frozenset(values))

    @classmethod
    def from_tables(cls, raw: Mapping[str, Any]) -> Draft:
        """Check the tables that an author has written, in which "auto" means that a field is not set. No file is read.

        Raises:
            ManifestError: A key is unknown, or a value does not suit its field.
            VersionError: The protocol version is not supported.
        """
        tables = {"protocol": PROTOCOL, **spelled(raw)}
        Tables.of(tables)
        stage_count(tables)
        check_rules(tables)
        return cls.from_values(as_values(tables))

    @classmethod
    def from_manifest(cls, manifest: Manifest, own: Iterable[str] = ()) -> Draft:
        """Return the fields of a manifest, of which the author has set ``own``."""
        return cls(as_values(manifest.model_dump()), frozenset(own))

    # --- What the author has set

    def has(self, *keys: str) -> bool:
        """Return whether the author has set any of these fields."""
        if unknown := set(keys) - manifest_fields().keys():
            raise ValueError(f"{min(unknown)} is not a field of the manifest")
        return not self.own.isdisjoint(keys)

    @property
    def own_values(self) -> dict[str, Any]:
        return {key: value for key, value in self.values.items() if key in self.own}

    @property
    def has_budget(self) -> bool:
        """Whether the run's length is given in tokens or epochs."""
        return self.tokens is not None or self.epochs is not None

    def flags(self, *names: str) -> dict[str, Any]:
        """Return the values that the named flags stand for, without those that the draft lacks."""
        return {name: self.values[FLAGS[name]] for name in names if FLAGS[name] in self.values}

    @property
    def further(self) -> dict[str, Any]:
        """The values that have no flag."""
        return {key: value for key, value in self.values.items() if key not in FLAG_OF}

    @property
    def model_choice(self) -> ModelChoice:
        """The values that name the model."""
        return ModelChoice(**self.flags(*MODEL_FLAGS))

    # --- Changes

    def with_defaults(self, defaults: Mapping[str, Any]) -> Draft:
        """Return this draft with the values of ``defaults`` for the keys that have none yet."""
        return replace(self, values={**defaults, **self.values})

    def with_better_defaults(self, defaults: Mapping[str, Any]) -> Draft:
        """Like :meth:`with_defaults`, but replace earlier defaults too."""
        new = {key: value for key, value in defaults.items() if key not in self.own}
        return replace(self, values={**self.values, **new})

    def with_table(self, name: str, table: Mapping[str, Any]) -> Draft:
        """Return this draft with a whole table replaced."""
        return replace(self, values=as_values({**self.tables, name: table}))

    def without(self, *keys: str) -> Draft:
        values = {key: value for key, value in self.values.items() if key not in keys}
        return replace(self, values=values, own=self.own.difference(keys))

    # --- Tables

    @property
    def tables(self) -> dict[str, Any]:
        """The values as they will be signed, which may spell a value differently from its typed form."""
        return as_tables(self.values)

    @cached_property
    def node_tables(self) -> Tables:
        return Tables.of(self.tables)

    @property
    def model(self) -> AnyModelConfig:
        return self.node_tables.model

    @property
    def data(self) -> DataConfig:
        return self.node_tables.data

    @property
    def inner(self) -> InnerConfig:
        return self.node_tables.inner

    @cached_property
    def round(self) -> RoundSection:
        return self._section("round", RoundSection)

    @cached_property
    def outer(self) -> OuterSection:
        return self._section("outer", OuterSection)

    @cached_property
    def codec(self) -> CodecSection:
        return self._section("codec", CodecSection)

    @cached_property
    def budget(self) -> BudgetSection:
        return self._section("budget", BudgetSection)

    @cached_property
    def stages(self) -> StagesSection:
        return self._section("stages", StagesSection)

    @property
    def trains_through(self) -> bool:
        """Whether the run gets the largest overlap, as its rounds can grow longer (``Manifest.trains_through``)."""
        counts_steps = self.stages.count > 1 or self.outer.period > 1 or self.codec.window > 0
        return self.budget.by == "tokens" and not counts_steps and not self.has("round.overlap")

    def _section[SectionType: Section](self, name: str, kind: type[SectionType]) -> SectionType:
        return kind.model_construct(**{**Manifest.SUGGESTED.get(name, {}), **self.tables.get(name, {})})
