"""The manifest: the TOML file that holds everything a run's peers must agree on.

The run id is the hash of the manifest's canonical form (RFC 8785 JSON of everything except the signature), so two runs
with the same name cannot mix. The owner signs the run id with Ed25519. The tables ``[model]``, ``[data]`` and
``[inner]`` are opaque to the protocol: they are flat tables of scalars that the node interprets.

:mod:`.manifest_sections` defines the typed tables, :mod:`.manifest_checks` the rules across tables and
:mod:`.manifest_file` the file format. docs/spec/records.md is the specification.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property, partial
from types import MappingProxyType
from typing import Annotated, Any, ClassVar, Self

from blake3 import blake3
from pydantic import (
    Field,
    PrivateAttr,
    SerializerFunctionWrapHandler,
    ValidationError,
    field_validator,
    model_serializer,
    model_validator,
)

from atoll.protocol.base.canonical_json import canonical_json
from atoll.protocol.base.errors import ManifestError, SignatureError, VersionError
from atoll.protocol.base.validation_errors import explain, shown
from atoll.protocol.codecs import CODECS
from atoll.protocol.diloco.fragments import make_layout
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.diloco.radial import Radial
from atoll.protocol.diloco.round_schedule import Schedule
from atoll.protocol.diloco.staleness import Stale
from atoll.protocol.wire.box import open_pass, split_pass
from atoll.protocol.wire.identity import Signer, verify
from atoll.protocol.wire.messages import MAX_MEMBERS, NO_DIGEST, Head, Member
from atoll.protocol.wire.passes import Passes
from atoll.protocol.wire.ticket import MAX_GRANT, MAX_SPEED, is_seat_of, member_speed
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId

from .field_marks import Fixed, Written
from .manifest_checks import (
    MAX_FRAGMENTS,
    MAX_NORMS,
    SIGNING,
    check_fragments,
    check_rank,
    check_tensors,
)
from .manifest_file import (
    AUTO,
    BRIEF,
    DRAFT_HEADING,
    HEADING,
    MAX_MANIFEST,
    automatic,
    read_manifest_file,
    read_toml,
    render_toml,
)
from .manifest_sections import (
    MAX_KEYS,
    MAX_LAYERS,
    MAX_PEERS,
    MAX_SAFE_INTEGER,
    MAX_TENSORS,
    MAX_TEXT,
    AccessSection,
    BudgetSection,
    CodecSection,
    Columns,
    Count,
    Layers,
    Numbers,
    OuterSection,
    RoundSection,
    Scalar,
    Scalars,
    Section,
    StateSection,
    Strings,
    Table,
    check_peer_id,
    rounds_in_flight,
)
from .position import START, Position
from .stages import StageSchedule, StagesSection, check_stages, model_digest, stage_folder, stage_run_id, stage_tables
from .versions import NEWEST_PROTOCOL, PROTOCOL, TYPED_TABLES, check_version, lowest_version

__all__ = [
    "AUTO",
    "BRIEF",
    "DRAFT_HEADING",
    "HEADING",
    "LATER",
    "MAX_FRAGMENTS",
    "MAX_KEYS",
    "MAX_LAYERS",
    "MAX_MANIFEST",
    "MAX_NORMS",
    "MAX_PEERS",
    "MAX_SAFE_INTEGER",
    "MAX_TENSORS",
    "MAX_TEXT",
    "NEWEST_PROTOCOL",
    "OPTIONAL",
    "PROTOCOL",
    "SIGNING",
    "AccessSection",
    "BudgetSection",
    "CodecSection",
    "Columns",
    "Count",
    "Layers",
    "Manifest",
    "Numbers",
    "OuterSection",
    "RoundSection",
    "Scalar",
    "Scalars",
    "StageManifest",
    "StateSection",
    "Strings",
    "Table",
    "automatic",
    "explain",
    "manifest_bytes",
    "read_manifest_file",
    "read_toml",
    "rounds_in_flight",
    "suggested_chunk",
    "with_version",
]

LATER = (("round", "fragments"), ("round", "packing"), ("state", "layers"))
"""Fields that are omitted from the file and the canonical form if the model is a single fragment.

``state.layers`` is kept if radial merging or the low-rank codec needs it.
"""
OPTIONAL: Mapping[tuple[str, str], Any] = MappingProxyType(
    {
        (section, key): field.default
        for section, table in TYPED_TABLES.items()
        for key, field in table.model_fields.items()
        if not field.is_required() and not any(isinstance(mark, Written) for mark in field.metadata)
    }
)
"""Fields that are omitted from the file and the canonical form if they have these default values."""
_HEX = r"^([0-9a-f]{64,256})?$"


class Manifest(Section):
    """A run's manifest. Instances are immutable and always valid, but not necessarily signed."""

    protocol: int = Field(description="version of the protocol")
    name: Annotated[str, Fixed()] = Field(min_length=1, max_length=64, description="display name of the run")
    owner: Annotated[str, Fixed()] = Field(
        default="", max_length=128, description="peer id of the signer; empty until signed"
    )
    signature: str = Field(default="", pattern=_HEX, description="the owner's signature, hex; empty until signed")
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

    SUGGESTED: ClassVar[Mapping[str, Mapping[str, Any]]] = {
        "round": {
            "inner_steps": 50,
            "fragments": 1,
            "packing": "balanced",
            "quorum": 2,
            "max_group": 16,
            "silence": 5.0,
            "grace": 0.25,
            "overlap": 0,
            "merge": "carry",
            "mix": 0.5,
        },
        "outer": {"optimizer": "nesterov", "lr": 0.7, "momentum": 0.6, "period": 1},
        "codec": {"name": "int8", "error_feedback": 1.0},
        "state": {"checkpoint_every": 10, "layers": ()},
        "budget": {"rounds": 60},
        "access": {"admit": "open", "peers": []},
    }
    """The defaults that :meth:`make` fills in. They never apply when a manifest is read, which must be complete."""

    @field_validator("protocol")
    @classmethod
    def _known_version(cls, value: int) -> int:
        if not PROTOCOL <= value <= NEWEST_PROTOCOL:
            newer = "update atoll to take part" if value > PROTOCOL else "an older atoll is needed to take part"
            raise VersionError(
                f"the run speaks protocol version {value}, and this atoll speaks {PROTOCOL} to {NEWEST_PROTOCOL}; "
                f"{newer}"
            )
        return value

    @field_validator("name")
    @classmethod
    def _printable(cls, value: str) -> str:
        if not value.isprintable() or value.strip() != value or "/" in value or "\\" in value:
            raise ValueError(
                f"expected printable characters without slashes or surrounding spaces, found {shown(value)}"
            )
        return value

    @field_validator("owner")
    @classmethod
    def _owner(cls, value: str) -> str:
        return value and check_peer_id(value)

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        if self.access.admit == "list" and self.round.quorum > len(self.access.peers):
            raise ValueError(
                f"round.quorum = {self.round.quorum} exceeds the {len(self.access.peers)} peers of access.peers: "
                "no round could start"
            )
        if self.access.admit == "ticket" and self.round.max_group > MAX_MEMBERS // 2:
            raise ValueError(
                f'access.admit = "ticket" makes rosters larger, and allows round.max_group = {MAX_MEMBERS // 2} at '
                f"most; found {self.round.max_group}"
            )
        if self.round.merge == "eager" and self.outer.optimizer == "delayed-nesterov":
            raise ValueError(
                'round.merge = "eager" previews the outer step of "nesterov" or "sgd", which outer.optimizer = '
                '"delayed-nesterov" does not take; use round.merge = "carry"'
            )
        if self.round.allowance > self.most_speed:
            raise ValueError(f"round.allowance = {self.round.allowance} needs protocol 5; the maximum is {MAX_SPEED}")
        if self.round.nodes and not (type(batch := self.inner.get("batch")) is int and batch > 0):
            raise ValueError("round.nodes needs inner.batch, a whole number above 0")
        if self.budget.by == "tokens" and not (self.round.by == "tokens" and self.round.nodes):
            raise ValueError('budget.by = "tokens" needs round.by = "tokens" and round.nodes; set budget.by = "steps"')
        check_version(self.model_dump(), self.protocol)
        check_rank(self)
        check_fragments(self)
        check_tensors(self)
        if self.stages.count > 1:
            check_stages(self.stages, self.state, self.round)
            for index in range(self.stages.count):
                self._stage(index)
        if self.signature and not self.owner:
            raise ValueError("there is a signature, but no owner; sign it again")
        size = len(canonical_json(self._signed_part()))
        if size > MAX_MANIFEST:
            raise ValueError(f"expected at most {MAX_MANIFEST} bytes, found {size}")
        return self

    @model_serializer(mode="wrap")
    def _without_unused_stages(self, handler: SerializerFunctionWrapHandler) -> Any:
        """Leave ``[stages]`` out of every dump of a run that has none, so that its hashes do not change."""
        values = handler(self)
        if self.stages.count == 1:
            values.pop("stages", None)
        return values

    @cached_property
    def stage_manifests(self) -> tuple[StageManifest, ...]:
        """The manifest of each pipeline stage. It is empty in a run without stages."""
        return tuple(map(self._stage, range(self.stages.count))) if self.stages.count > 1 else ()

    @property
    def chains(self) -> tuple[Manifest, ...]:
        """The manifest of each of the run's commit chains: one for each stage, or else this manifest alone."""
        return self.stage_manifests or (self,)

    @property
    def whole(self) -> Manifest:
        """The manifest of the whole model in this phase. Only for a stage is it another one."""
        return self

    @property
    def first(self) -> Manifest:
        """The manifest that the run address names, to which tickets and delegations refer."""
        return self

    @property
    def phase(self) -> int:
        """The number of the phase that this manifest governs (:mod:`.phases`)."""
        return 0

    @property
    def bases(self) -> tuple[Base, ...]:
        """The state from which each of ``whole.chains`` starts. The first phase has none."""
        return ()

    @property
    def start(self) -> Position:
        """The position before this chain's first commit. Outer steps, tokens and data continue across phases."""
        if not self.bases:
            return START
        base = self.bases[self.index]
        return Position(Head(NO_DIGEST, 0, 0, 0, base.head.outer_step), base.cursor, base.tokens)

    @property
    def index(self) -> int:
        """The position of this chain in ``whole.chains``."""
        return 0

    @property
    def subfolder(self) -> str:
        """Where a state folder keeps this chain's store and checkpoints. Stages and later phases have their own."""
        return ""

    @property
    def event_fields(self) -> dict[str, int]:
        """The fields that name this chain in an event."""
        return {}

    def whole_digest(self, outer_step: int, digests: Sequence[bytes]) -> bytes:
        """Return the digest of the whole model at an outer step, from the state digests of all :attr:`chains`."""
        return model_digest(self.first.run_id, outer_step, digests) if self.stage_manifests else digests[0]

    def _stage(self, index: int) -> StageManifest:
        try:
            stage = StageManifest.from_dict(stage_tables(self.model_dump(), index))
        except ManifestError as error:
            raise ValueError(f"stage {index}: {error}") from None
        stage._parent, stage._index = self, index
        return stage

    @cached_property
    def layout(self) -> ChunkLayout:
        """The division of the model into fragments and chunks."""
        state, rules = self.state, self.round
        return make_layout(
            state.parameters, state.chunk, state.layers, rules.fragments, rules.packing, state.columns, self.codec.rank
        )

    @cached_property
    def merging(self) -> Merging:
        """The rule that merges contributions into an average."""
        rules, state = self.round, self.state
        radial = Radial(self.layout, state.layers, state.embeddings) if rules.average == "radial" else None
        speed_of = partial(member_speed, rules.allowance) if rules.is_guarded else None
        return Merging(
            rules.weights,
            rules.weight_cap,
            rules.inner_steps,
            radial,
            robust=rules.robust,
            speed_of=speed_of,
            checked=rules.is_checked,
            is_divided=rules.nodes > 0,
            has_leeway=self.protocol >= 6,
        )

    @property
    def most_speed(self) -> int:
        """The largest allowance that all nodes of the run can read."""
        return MAX_GRANT if self.protocol >= 5 else MAX_SPEED

    @property
    def batch(self) -> int:
        """The sample units in one step of all nodes together, or 0 if the run does not fix that."""
        return self.round.nodes and self.round.nodes * int(self.inner["batch"])

    @property
    def has_seats(self) -> bool:
        """Whether the nodes that do not fit into a round stand by. Otherwise groups take turns."""
        return self.round.nodes > 0 and self.whole.stages.count == 1

    @property
    def is_elastic(self) -> bool:
        """Whether a commit may skip outer steps (:mod:`.counting.budget`).

        Stages must meet at the same outer steps, and delayed momentum and estimates of the rank count each of them.
        """
        counts_steps = self.whole.stages.count > 1 or self.outer.period > 1 or self.codec.window > 0
        return self.budget.by == "tokens" and not counts_steps

    @property
    def trains_through(self) -> bool:
        """Whether nodes train through a round however long it takes, because the overlap is the largest possible."""
        return self.is_elastic and self.round.overlap == self.round.inner_steps // self.round.fragments

    @property
    def round_tokens(self) -> float:
        """The tokens between two rounds of a fragment, or 0 if they depend on the nodes. A loop counts samples."""
        if self.round.by != "steps":
            return self.round.every if self.round.by == "tokens" else 0
        context = self.model.get("context")
        return self.batch * self.round.inner_steps * (context if type(context) is int else 1)

    @property
    def stale(self) -> Stale:
        """The rule for stale contributions, which have missed rounds."""
        return Stale(self.round.stale, self.round.max_age, self.round.inner_steps)

    @cached_property
    def schedule(self) -> Schedule:
        """The rule that decides when a round is due."""
        rules, fragments = self.round, self.round.fragments
        regular = self.budget.rounds * fragments
        majority = rules.max_group if rules.is_guarded else 0
        return Schedule(
            rules.by, rules.every, rules.quorum, fragments, rules.weight_cap, regular, majority, rules.contributors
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
        return max(-(-rules.inner_steps * rank // self.codec.rank), rules.least_steps)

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

    # --- construction

    @classmethod
    def make(
        cls,
        name: str,
        *,
        parameters: int,
        theta0: str,
        model: Mapping[str, Scalar] | None = None,
        data: Mapping[str, Scalar] | None = None,
        inner: Mapping[str, Scalar] | None = None,
        **sections: Mapping[str, Any],
    ) -> Manifest:
        """Build an unsigned manifest, using :attr:`SUGGESTED` for the values that are not given.

        Values that depend on the batch size assume one sequence of 64 tokens per step. To override them, pass
        ``weight_cap``, ``first_lease`` and ``max_lease`` in ``round``.

        Args:
            name: The run's name.
            parameters: Number of elements in the flattened model.
            theta0: Digest of the initial state, in hex.
            model: The ``[model]`` table.
            data: The ``[data]`` table.
            inner: The ``[inner]`` table.
            **sections: Values for the typed tables, such as ``round`` and ``outer``.
        """
        raw: dict[str, Any] = {"name": name, "model": model or {}, "data": data or {}, "inner": inner or {}}
        for section, values in cls.SUGGESTED.items():
            raw[section] = {**values, **sections.pop(section, {})}
        raw |= sections
        raw.setdefault("protocol", lowest_version(raw))
        raw["codec"] = with_version(raw["codec"])
        chunk = suggested_chunk(parameters, raw["round"].get("fragments"))
        raw["state"] = {"parameters": parameters, "theta0": theta0, "chunk": chunk} | raw["state"]
        steps = raw["round"]["inner_steps"]
        if isinstance(steps, int):
            first = raw["round"].setdefault("first_lease", 2 * steps)
            if isinstance(first, int):
                raw["round"].setdefault("max_lease", 4 * first)
            raw["round"].setdefault("weight_cap", 8 * steps * 64)
        return cls.from_dict(raw)

    @classmethod
    def from_dict(cls, raw: Mapping[str, Any]) -> Self:
        """Validate plain values and build a manifest from them.

        Raises:
            VersionError: The protocol or codec version is not supported.
            ManifestError: The values are invalid. The message lists every problem in one line.
        """
        try:
            return cls.model_validate(dict(raw))
        except ValidationError as error:
            raise ManifestError(explain(error, cls)) from None

    def replace(self, **changes: Any) -> Manifest:
        """Return an unsigned copy with some fields changed: ``manifest.replace(name="x", budget={"rounds": 12})``.

        Tables are merged, and other fields are replaced. The protocol version rises if a change needs a newer one.
        """
        raw = self.model_dump(exclude={"owner", "signature"})
        for key, value in changes.items():
            raw[key] = {**raw[key], **value} if isinstance(value, Mapping) and key in raw else value
            if key == "codec" and isinstance(value, Mapping) and "version" not in value:
                del raw[key]["version"]
                raw[key] = with_version(raw[key])
        if "protocol" not in changes:
            raw["protocol"] = max(self.protocol, lowest_version(raw))
        return Manifest.from_dict(raw)

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a copy like pydantic's ``model_copy``, but validate it."""
        return self.model_validate(self.model_dump() | dict(update or {}))

    # --- run id and signature

    def written(self) -> dict[str, Any]:
        """Return the fields as they are written to a file.

        Unused fields of :data:`LATER` and :data:`OPTIONAL` are omitted. A manifest that does not use them therefore
        keeps its run id and stays readable by versions that do not know them.
        """
        values = self.model_dump()
        if self.round.fragments == 1:
            for section, key in LATER:
                if key != "layers" or not values[section][key]:
                    del values[section][key]
        for (section, key), usual in OPTIONAL.items():
            if key in values.get(section, ()) and values[section][key] == usual:
                del values[section][key]
        return values

    def _signed_part(self) -> dict[str, Any]:
        signed = self.written()
        del signed["signature"]
        return signed

    def canonical(self) -> bytes:
        """Return the canonical form: RFC 8785 JSON of :meth:`written` without the signature."""
        return canonical_json(self._signed_part())

    @cached_property
    def run_id(self) -> bytes:
        """The 32-byte BLAKE3 hash of the canonical form. Signing changes it, because it covers the owner."""
        return blake3(self.canonical()).digest()

    def sign(self, signer: Signer) -> Manifest:
        """Return a copy that is owned and signed by ``signer``."""
        owned = self.from_dict(self._signed_part() | {"owner": signer.peer_id})
        return self.from_dict(owned._signed_part() | {"signature": signer.sign(manifest_bytes(owned.run_id)).hex()})

    def check_signature(self, path: str | os.PathLike[str] = "FILE") -> None:
        """Verify the owner's signature.

        Args:
            path: The file that the manifest was read from, for the error message.

        Raises:
            SignatureError: The signature is missing or invalid.
        """
        if not self.owner or not self.signature:
            raise SignatureError(_not_signed(path))
        if not verify(PeerId(self.owner), manifest_bytes(self.run_id), bytes.fromhex(self.signature)):
            raise SignatureError(
                f"the signature of the manifest is not {self.owner}'s: it was changed after signing; get the "
                "original, or sign it again if it is yours"
            )

    def check_data(self) -> None:
        """Raise :class:`ManifestError` if the training data is not pinned by hash, since peers could then differ."""
        if not self.data.get("files"):
            raise ManifestError(
                "data.files: missing; expected the hash of the files, so that all peers train on the same data"
            )

    def __hash__(self) -> int:
        return hash((self.run_id, self.signature))

    def admits(self, peer: str, passes: Passes | None = None) -> bool:
        """Return whether the manifest alone leaves ``peer`` free to take part.

        In a run with tickets this is true of every peer that is not banned, and ``Transport.admission`` decides.
        A node of a box shares the box's fate if its pass is among ``passes``, which are ``Transport.passes``.
        """
        return self._admits(peer, self.box_of(peer, passes))

    def admits_member(self, member: Member) -> bool:
        """Return whether ``member`` may be in a roster. The answer is the same on every peer and at all times."""
        (shown, seat), box = split_pass(member.seat), member.peer
        if shown:
            if not self.has_boxes or (found := open_pass(self.first.run_id, member.peer, shown)) is None:
                return False
            box = found.box
        has_tickets = self.access.admit == "ticket"
        is_seated = is_seat_of(seat, box, self.first.run_id, self.owner, self.granters) if has_tickets else not seat
        return is_seated and self._admits(member.peer, box)

    @property
    def granters(self) -> frozenset[str]:
        """The bootstrap peers whose seats are valid for every ticket. Only later phases have any."""
        return frozenset()

    def _admits(self, peer: str, box: str) -> bool:
        is_listed = self.access.admit != "list" or peer in self._admitted or box in self._admitted
        return is_listed and peer not in self._banned and box not in self._banned

    @cached_property
    def has_boxes(self) -> bool:
        """Whether the nodes of one machine may join as a box, which needs stages and protocol version 4."""
        return self.whole.protocol >= 4 and self.whole.stages.count > 1

    def box_of(self, peer: str, passes: Passes | None = None) -> str:
        """Return the box of ``peer`` if the run has boxes and ``passes`` name one, or else ``peer`` itself."""
        return passes.box_of(peer) if passes is not None and self.has_boxes else peer

    @cached_property
    def _admitted(self) -> frozenset[str]:
        return frozenset(self.access.peers)

    @cached_property
    def _banned(self) -> frozenset[str]:
        return frozenset(self.access.banned)

    # --- TOML

    @classmethod
    def from_toml(cls, text: str | bytes) -> Manifest:
        """Parse a manifest without checking its signature. Raises the same errors as :meth:`from_dict`."""
        return cls.from_dict(read_toml(text))

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Manifest:
        """Read a manifest file. Error messages include the path.

        Raises:
            SignatureError: The file is a draft that still has :data:`AUTO` values.
            VersionError: The protocol or codec version is not supported.
            ManifestError: The file cannot be read or is invalid.
        """
        try:
            raw = read_toml(read_manifest_file(path))
            if automatic(raw):
                raise SignatureError(_not_signed(path))
            return cls.from_dict(raw)
        except VersionError as error:
            raise VersionError(f"{path}: {error}") from None
        except SignatureError as error:
            raise SignatureError(f"{path}: {error}") from None
        except ManifestError as error:
            raise ManifestError(_in_file(path, error)) from None

    def to_toml(
        self,
        comments: Mapping[str, Mapping[str, str]] = MappingProxyType({}),
        auto: Collection[tuple[str, str]] = (),
    ) -> str:
        """Return the manifest as TOML with a comment on each field. :meth:`from_toml` reads it back.

        Args:
            comments: Comments for the opaque tables, by table and key.
            auto: The (table, key) pairs to write as :data:`AUTO`. If there are any, the result is a draft that has to
                be completed by signing.
        """
        return render_toml(self, self.written(), comments, auto)


class StageManifest(Manifest):
    """The rules of one pipeline stage, which is a run of its own. It is derived, and never signed, sent or stored."""

    _parent: Manifest = PrivateAttr()
    _index: int = PrivateAttr()

    @property
    def whole(self) -> Manifest:
        return self._parent

    @property
    def index(self) -> int:
        """The number of the stage, from 0."""
        return self._index

    @property
    def subfolder(self) -> str:
        return "/".join(filter(None, (self._parent.subfolder, stage_folder(self._index))))

    @property
    def first(self) -> Manifest:
        return self._parent.first

    @property
    def phase(self) -> int:
        return self._parent.phase

    @property
    def bases(self) -> tuple[Base, ...]:
        return self._parent.bases

    @property
    def event_fields(self) -> dict[str, int]:
        return self._parent.event_fields | {"stage": self._index}

    @cached_property
    def run_id(self) -> bytes:
        return stage_run_id(self._parent.run_id, self._index)

    @cached_property
    def schedule(self) -> Schedule:
        return StageSchedule(**vars(self._parent.schedule))

    def admits(self, peer: str, passes: Passes | None = None) -> bool:
        return self._parent.admits(peer, passes)

    def admits_member(self, member: Member) -> bool:
        return self._parent.admits_member(member)


def _not_signed(path: str | os.PathLike[str]) -> str:
    command = f"atoll manifest sign {shlex.quote(os.fspath(path))} --key owner.key"
    return f"the manifest is not signed yet; sign it with: {command}"


def _in_file(path: str | os.PathLike[str], error: ManifestError) -> str:
    return str(error) if str(path) in str(error) else f"{path}: {error}"


def with_version(codec: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``[codec]`` table with this package's codec version filled in, unless it already has one."""
    name = codec.get("name")
    known = CODECS.get(name) if isinstance(name, str) else None
    return {"version": known.version, **codec} if known is not None else dict(codec)


def manifest_bytes(run_id: bytes) -> bytes:
    """Return the bytes that the owner signs for a manifest."""
    return b"atoll manifest 1\0" + run_id


def suggested_chunk(parameters: int, fragments: object = 1, largest: int = 0) -> int:
    """Suggest a chunk size in elements: a power of two near 1/128 of a fragment, between 2^12 and 2^20.

    A reducer can send its first average only after the first chunk has arrived, so large chunks leave the link idle.
    Each chunk also costs some CPU time, so very small chunks are slow too.

    Args:
        parameters: Number of elements in the model.
        fragments: Number of fragments. It may come from an unvalidated manifest, and an invalid value counts as 1.
        largest: With the low-rank codec, the number of elements in the largest matrix. The chunk is enlarged to hold
            that matrix, up to 2^20.
    """
    if largest:
        return max(min(1 << (largest - 1).bit_length(), 1 << 20), suggested_chunk(parameters, fragments))
    if isinstance(fragments, int) and fragments > 0:
        parameters //= fragments
    return min(max(1 << max(parameters // 128, 1).bit_length() - 1, 1 << 12), 1 << 20)
