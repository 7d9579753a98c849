"""All fields of a manifest, and the rules that follow from those fields alone."""

from collections.abc import Mapping
from functools import cached_property, partial
from typing import Annotated, Any

from pydantic import Field, SerializerFunctionWrapHandler, field_validator, model_serializer

from atoll.protocol.base.errors import VersionError
from atoll.protocol.base.printable import is_printable
from atoll.protocol.base.validation_errors import shown
from atoll.protocol.diloco.fragments import make_layout
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.diloco.radial import Radial
from atoll.protocol.diloco.round_schedule import Schedule
from atoll.protocol.diloco.selective import Selective
from atoll.protocol.diloco.staleness import Stale
from atoll.protocol.rules.field_marks import Fixed
from atoll.protocol.rules.ruleset import Ruleset
from atoll.protocol.rules.stages import StagesSection
from atoll.protocol.rules.versions import PROTOCOL
from atoll.protocol.wire.ticket import member_allowance

from .access_section import AccessSection
from .audit_section import AuditSection
from .budget_section import BudgetSection
from .codec_section import CodecSection
from .outer_section import OuterSection
from .round_section import RoundSection
from .state_section import StateSection
from .tuning_section import TuningSection
from .values import (
    Section,
    Table,
    check_peer_id,
)

_HEX = r"^([0-9a-f]{64,256})?$"


class Settings(Section):
    """The base class of :class:`~..manifest.Manifest`, which adds the run's identity, its chains and its admission."""

    protocol: int = Field(ge=1, description="version of the protocol")
    name: Annotated[str, Fixed()] = Field(min_length=1, max_length=64, description="display name of the run")
    owner: Annotated[str, Fixed()] = Field(
        default="", max_length=128, description="peer id of the signer; empty until signed"
    )
    signature: str = Field(default="", pattern=_HEX, description="the organiser's signature, hex; empty until signed")
    model: Annotated[Table, Fixed()] = Field(description="the model; read by the node")
    data: Table = Field(description="the training data; read by the node")
    inner: Table = Field(description="the inner optimizer; read by the node")
    round: RoundSection = Field(description="how long a round is and who takes part")
    outer: OuterSection = Field(description="the outer optimizer")
    codec: CodecSection = Field(description="how pseudo-gradients are compressed")
    state: StateSection = Field(description="the shape and initial value of the global state")
    budget: BudgetSection = Field(description="the length of the run")
    access: AccessSection = Field(description="who may take part")
    stages: StagesSection = Field(default=StagesSection(), description="the pipeline stages of the model")
    tuning: TuningSection = Field(default=TuningSection(), description="how far a server may tune the run by itself")
    audit: AuditSection = Field(default=AuditSection(), description="who checks that the nodes have trained")

    @field_validator("protocol")
    @classmethod
    def _known_version(cls, value: int) -> int:
        if value > PROTOCOL:
            raise VersionError(
                f"the run speaks protocol {value}, and this atoll speaks {PROTOCOL}; update atoll to take part"
            )
        return value

    @field_validator("name")
    @classmethod
    def _printable(cls, value: str) -> str:
        if not is_printable(value) or value.strip(" ") != value or "/" in value or "\\" in value:
            raise ValueError(
                f"expected printable characters without slashes or surrounding spaces, found {shown(value)}"
            )
        return value

    @field_validator("owner")
    @classmethod
    def _owner(cls, value: str) -> str:
        return value and check_peer_id(value)

    @model_serializer(mode="wrap")
    def _without_unused_tables(self, handler: SerializerFunctionWrapHandler) -> Any:
        """Leave the optional tables out of every dump of a run without them, so that its hashes stay."""
        values = handler(self)
        if self.stages.count == 1:
            values.pop("stages", None)
        if self.tuning == TuningSection():
            values.pop("tuning", None)
        if self.audit == AuditSection():
            values.pop("audit", None)
        return values

    @property
    def is_outdated(self) -> bool:
        """Whether the manifest has an earlier protocol. Its chains can be read and checked, but not continued."""
        return self.protocol < PROTOCOL

    @property
    def generation(self) -> int:
        """A number that rises with each upgrade of a run, and with no other change."""
        if not self.is_outdated:
            return self.protocol
        from atoll.protocol.rules import history

        return history.generation(self.protocol)

    @cached_property
    def ruleset(self) -> Ruleset:
        if not self.is_outdated:
            return Ruleset.current(is_robust=self.round.robust)
        from atoll.protocol.rules import history

        return history.ruleset(self)

    @cached_property
    def layout(self) -> ChunkLayout:
        """The division of the model into fragments and chunks."""
        state = self.state
        rules = self.round
        return make_layout(
            state.parameters,
            state.chunk,
            state.layers,
            rules.fragments,
            rules.packing,
            state.columns,
            self.codec.rank,
            exact=state.exact,
            buffers=state.buffers,
        )

    @cached_property
    def merging(self) -> Merging:
        """The rule that merges contributions into an average."""
        rules = self.round
        state = self.state
        radial = Radial(self.layout, state.layers, state.embeddings) if rules.average == "radial" else None
        allowance_of = partial(member_allowance, rules.allowance) if self.ruleset.has_allowances else None
        has_floor = rules.robust and rules.minority and bool(state.selective)
        return Merging(
            rules.weights,
            rules.weight_cap,
            rules.inner_steps,
            radial,
            robust=rules.robust,
            allowance_of=allowance_of,
            checked=self.ruleset.is_checked,
            is_precise=self.ruleset.attests_coefficients,
            is_divided=rules.nodes > 0,
            has_leeway=self.ruleset.has_leeway,
            is_strict=self.ruleset.is_strict,
            selective=Selective(self.layout, state.selective) if has_floor else None,
        )

    @property
    def tuning_obstacle(self) -> str:
        """What keeps a server from tuning this run, or an empty string."""
        if self.stages.count > 1:
            return "stages"
        if self.codec.kind.has_factors:
            return f"the {self.codec.name} codec"
        if not self.round.nodes:
            return "round.nodes = 0"
        return "" if self.round.by == "tokens" else f'round.by = "{self.round.by}"'

    @property
    def audit_obstacle(self) -> str:
        """What keeps an auditor from checking the rounds of this run, or an empty string."""
        if self.stages.count > 1:
            return "stages"
        if self.model.get("source") == "module":
            return "its own training loop"
        if self.data.get("source") == "private":
            return "private data"
        if self.codec.kind.has_factors:
            return f"the {self.codec.name} codec"
        return "" if self.round.robust else "round.robust = false"

    @property
    def removes_failed(self) -> bool:
        """Whether members that keep failing their audits are removed.

        They are not where the owner has listed each peer. A stolen server cannot add members to such a run, so
        removing the honest ones would give it a power that it lacks (docs/spec/audits.md). Nobody is removed
        without an auditor, because a former one may be stolen, and can give its new records any date.
        """
        return self.audit.remove and bool(self.audit.auditor) and self.access.admit != "list"

    @property
    def has_lossy_buffers(self) -> bool:
        """Whether the model's buffers pass through a lossy codec, in which small ones can vanish beside large ones."""
        return self.state.buffers > 0 and not self.state.exact and not self.codec.kind.lossless

    @property
    def batch(self) -> int:
        """The sample units in one step of all nodes together, or 0 if the run does not fix that."""
        if not self.round.nodes:
            return 0
        return self.round.nodes * int(self.inner["batch"])

    @property
    def round_tokens(self) -> float:
        """The tokens between two rounds of a fragment, or 0 if they depend on the nodes. A loop counts samples."""
        if self.round.by == "tokens":
            return self.round.every
        if self.round.by == "time":
            return 0
        return self.batch * self.round.inner_steps * self.tokens_per_unit

    @property
    def tokens_per_unit(self) -> int:
        """The tokens that one sample unit counts for. A user's own loop counts samples."""
        context = self.model.get("context")
        return context if type(context) is int and context > 0 else 1

    @property
    def stale(self) -> Stale:
        """The rule for stale contributions, which have missed rounds."""
        return Stale(self.round.stale, self.round.max_age, self.round.inner_steps)

    @cached_property
    def schedule(self) -> Schedule:
        """The rule that decides when a round is due."""
        rules = self.round
        majority = rules.max_group if self.ruleset.has_allowances else 0
        return Schedule(
            rules.by,
            rules.every,
            rules.quorum,
            rules.fragments,
            rules.weight_cap,
            self.regular_steps,
            majority,
            rules.contributors,
            is_lease_guessed=self.model.get("source") == "module",
        )

    def estimates(self, outer_step: int) -> bool:
        """Return whether the rank is re-estimated after this outer step: every ``codec.window`` steps per fragment."""
        window = self.codec.window * self.round.fragments
        return window > 0 and outer_step % window == 0

    def inner_steps(self, rank: int) -> int:
        """Return the inner steps per round at the given low-rank ``rank`` (0 means the manifest's rank).

        The inner steps fall in proportion to the data that a round sends, as in DiLoCoX (arXiv 2506.21263).
        """
        rules = self.round
        if not rank or not rules.least_steps:
            return rules.inner_steps
        scaled_steps = -(-rules.inner_steps * rank // self.codec.rank)  # rounded up
        return max(scaled_steps, rules.least_steps)

    @property
    def regular_steps(self) -> int:
        """The number of outer steps before the closing rounds: ``budget.rounds`` for each fragment."""
        return self.budget.rounds * self.round.fragments

    @property
    def outer_steps(self) -> int:
        """The number of outer steps in the whole run.

        After :attr:`regular_steps`, every fragment except the last has one closing round, which averages what was
        trained since its last regular round.
        """
        return self.regular_steps + self.round.fragments - 1


TYPED_TABLES: Mapping[str, type[Section]] = {
    name: field.annotation
    for name, field in Settings.model_fields.items()
    if isinstance(field.annotation, type) and issubclass(field.annotation, Section)
}
"""The tables that the protocol itself declares."""
