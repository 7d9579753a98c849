"""The typed tables of a manifest. Each one validates its own fields and the rules between them.

The marks in the annotations are explained in :mod:`.field_marks`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import Annotated, Any, Literal, NoReturn, Self

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainValidator,
    SerializerFunctionWrapHandler,
    field_validator,
    model_serializer,
    model_validator,
)

from atoll.protocol.base.errors import VersionError
from atoll.protocol.base.validation_errors import shown
from atoll.protocol.codecs import CODECS, DENSITIES
from atoll.protocol.codecs.sparse import KEPT, STRETCH, with_density
from atoll.protocol.diloco.merging import Weights
from atoll.protocol.diloco.round_schedule import By
from atoll.protocol.diloco.staleness import Rule
from atoll.protocol.wire.identity import public_key_of
from atoll.protocol.wire.messages import MAX_CHUNKS, MAX_MEMBERS
from atoll.protocol.wire.ticket import MAX_GRANT

from .field_marks import BelongsTo, Fixed, NewRuns, Since, Written

MAX_SAFE_INTEGER = 2**53
"""The largest allowed integer. Above it, the float64 numbers of the canonical form cannot represent every integer."""
MAX_PEERS = 4096
MAX_LAYERS = 4096
MAX_TENSORS = 65536
MAX_KEYS = 64
MAX_TEXT = 4096
MAX_TEMPLATE = 32768
"""The most characters in a ``chat_template``, which takes the place of :data:`MAX_TEXT` for that key."""
Scalar = str | int | float | bool
SECONDS = "seconds"
"""Marks a field that is a duration, as in ``Annotated[float, SECONDS]``, so that users may type it with a unit."""
_DIGEST = r"^[0-9a-f]{64}$"


class Scalars(dict[str, Scalar]):
    """An immutable flat table of scalars. Floats with an integral value are stored as integers, so 1.0 equals 1."""

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise TypeError("a manifest's table cannot be changed; make a new manifest with Manifest.replace")

    __setitem__ = __delitem__ = __ior__ = _refuse
    clear = pop = popitem = setdefault = update = _refuse

    def __reduce__(self) -> tuple[type[Scalars], tuple[dict[str, Scalar]]]:
        return Scalars, (dict(self),)


def _scalars(table: Any) -> Scalars:
    if not isinstance(table, Mapping):
        raise ValueError(f"expected a table, found {shown(table)}")
    problems = []
    if len(table) > MAX_KEYS:
        problems.append(f"expected at most {MAX_KEYS} keys, found {len(table)}")
    values: dict[str, Scalar] = {}
    for key, value in table.items():
        if not isinstance(key, str) or not 0 < len(key) <= 64 or not key.replace("_", "a").replace("-", "a").isalnum():
            problems.append(f"key {shown(key)}: expected 1 to 64 letters, digits, _ or -")
        elif not key.isascii():
            problems.append(f"key {shown(key)}: expected ASCII characters")
        elif isinstance(value, bool):
            values[key] = value
        elif isinstance(value, str):
            if len(value) > (most := MAX_TEMPLATE if key == "chat_template" else MAX_TEXT):
                problems.append(f"{key}: expected at most {most} characters, found {len(value)}")
            elif any("\ud800" <= letter <= "\udfff" for letter in value):
                problems.append(f"{key}: expected Unicode text, found half a surrogate pair")
            values[key] = value
        elif isinstance(value, int | float):
            if not math.isfinite(value):
                problems.append(f"{key}: expected a finite number, found {value}")
            elif isinstance(value, int) and abs(value) > MAX_SAFE_INTEGER:
                problems.append(f"{key}: expected an integer within ±2^53, found {value}")
            elif isinstance(value, float) and value.is_integer() and abs(value) <= MAX_SAFE_INTEGER:
                values[key] = int(value)
            else:
                values[key] = value
        else:
            problems.append(f"{key}: expected a string, a number or a boolean, found {shown(value)}")
    if problems:
        raise ValueError("; ".join(problems))
    return Scalars(values)


def _power_of_two(value: int) -> int:
    if value & (value - 1):
        below = 1 << (value.bit_length() - 1)
        raise ValueError(f"expected a power of two, found {value} (nearest: {below} and {2 * below})")
    return value


def _tuples(value: Any) -> Any:
    """Convert nested lists to nested tuples."""
    return tuple(_tuples(item) for item in value) if isinstance(value, list) else value


def check_peer_id(text: str) -> str:
    try:
        public_key_of(text)
    except ValueError as error:
        raise ValueError(f"{shown(text)} is not a peer id: {error}") from None
    return text


Table = Annotated[Scalars, PlainValidator(_scalars)]
Count = Annotated[int, Field(ge=1, le=MAX_SAFE_INTEGER)]
Layers = Annotated[
    tuple[Annotated[tuple[Count, ...], Field(min_length=1)], ...], BeforeValidator(lambda value: _tuples(value))
]
Numbers = Annotated[
    tuple[Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)], ...], BeforeValidator(lambda value: _tuples(value))
]
Columns = Annotated[tuple[Count, ...], BeforeValidator(lambda value: _tuples(value))]
Strings = Annotated[tuple[str, ...], BeforeValidator(lambda value: tuple(value) if isinstance(value, list) else value)]


class Section(BaseModel):
    """Base class of the typed tables. They are immutable and reject inexact types, unknown keys and NaN."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False)


def rounds_in_flight(overlap: int, fragments: int, inner_steps: int) -> int:
    """Return how many rounds may be in flight at once, each for another fragment: those that start in the overlap."""
    return max(-(-overlap * fragments // inner_steps), 1)


class RoundSection(Section):
    """The ``[round]`` table: how long a round is and who takes part."""

    inner_steps: int = Field(ge=1, le=10**6, description="inner steps between two outer steps (H in the DiLoCo paper)")
    fragments: Annotated[int, Fixed(), Written()] = Field(
        default=1,
        ge=1,
        description="number of model fragments, averaged in turn, each once per inner_steps; 1 is the whole model",
    )
    packing: Annotated[Literal["balanced", "strided"], Fixed(), Written()] = Field(
        default="balanced",
        description='how to form fragments: "balanced" groups tensors into equal sizes; "strided" assigns layers '
        "round-robin",
    )
    by: By = Field(
        default="steps",
        description='what starts a round: "steps" (a quorum has done inner_steps), "tokens" (all peers together have '
        '`every` unaveraged tokens) or "time" (`every` seconds after the last outer step)',
    )
    every: Annotated[float, BelongsTo("round.by")] = Field(
        default=0,
        ge=0,
        le=MAX_SAFE_INTEGER,
        description='tokens (by = "tokens") or seconds (by = "time") between rounds',
    )
    least_steps: Annotated[int, BelongsTo("codec.name"), BelongsTo("round.by")] = Field(
        default=0, ge=0, le=10**6,
        description="minimum inner steps as they shrink with the estimated rank (codec.window); 0 keeps them fixed",
    )  # fmt: skip
    nodes: Annotated[int, Since(5)] = Field(
        default=0, ge=0, le=MAX_MEMBERS,
        description="planned nodes or lanes; those present divide a batch of nodes * inner.batch by their speed. With "
        "0, each has inner.batch",
    )  # fmt: skip
    quorum: int = Field(ge=1, le=MAX_MEMBERS, description="number of peers that must be ready before a round starts")
    max_group: int = Field(
        ge=1, le=MAX_MEMBERS,
        description="maximum peers in a round; more stand by, or without round.nodes take turns, which needs "
        "outer.group_scaling",
    )  # fmt: skip
    silence: Annotated[float, SECONDS] = Field(
        ge=0.1, le=120, description="failure timeout: seconds of silence after which a peer counts as failed"
    )
    grace: Annotated[float, BelongsTo("round.by")] = Field(
        ge=0, le=1, description="how long to wait for late peers, as a fraction of the inner steps' duration"
    )
    overlap: int = Field(
        ge=0, le=10**6, description="inner steps that a peer may train while its round is in flight; 0 disables it"
    )
    merge: Literal["carry", "mix", "overwrite", "eager", "delay"] = Field(
        description='how to merge overlapped steps: "carry" keeps them; "mix", "overwrite", "eager" and "delay" are '
        "other published rules"
    )
    mix: Annotated[float, BelongsTo("round.merge")] = Field(
        ge=0, lt=1, description='fraction of the local weights that merge = "mix" keeps'
    )
    eager: Annotated[float, BelongsTo("round.merge")] = Field(
        default=0.5, gt=0, le=1,
        description='fraction of a peer\'s own update that merge = "eager" applies before the average arrives',
    )  # fmt: skip
    average: Literal["mean", "radial"] = Field(
        default="mean",
        description='how to average contributions: weighted "mean", or "radial", which is the mean norm times the mean '
        "direction for each tensor (arXiv 2604.21428)",
    )
    weights: Weights = Field(
        default="tokens",
        description='weight of a contribution in the average: "tokens", "tokens2/steps" (tokens squared / inner steps, '
        'arXiv 2604.21428) or "equal"',
    )
    robust: Annotated[bool, Since(3), NewRuns(True)] = Field(
        default=False,
        description="limit each peer's influence: cap weights at twice the median, and clip outlying contributions",
    )
    check: Annotated[bool, Since(4), NewRuns(True, needs_robust=True)] = Field(
        default=False,
        description="with robust: members check the reducers before they vote, and commits name free riders",
    )
    allowance: Annotated[int, Since(4), NewRuns(1, needs_robust=True)] = Field(
        default=0,
        ge=0,
        le=MAX_GRANT,
        description="with robust: how many times the median member's weight and steps count for a peer whose ticket "
        "grants no more; 0 believes claimed speeds, and lets the quorum count members that neither contribute nor vote",
    )
    pace: Annotated[Literal["slowest", "majority"], Since(4, "majority"), NewRuns("majority")] = Field(
        default="slowest",
        description='whose links a round waits for: the "slowest" member\'s, or those of the faster "majority", while '
        "slower members contribute a rotating share of the chunks",
    )
    helpers: Annotated[bool, Since(5), NewRuns(True)] = Field(
        default=False, description="let peers with fast links reduce for the members without training themselves"
    )
    # The sum of tokens along the chain must fit in 63 bits.
    weight_cap: Count = Field(le=2**40, description="maximum tokens that one contribution counts for")
    stale: Rule = Field(
        default="keep",
        description='how to treat a contribution that missed rounds: "keep" it, "shorten" it to the length of one '
        'round with its tokens kept, "discount" its tokens by 1 + the rounds missed, or "drop" it and let its peer '
        "start afresh",
    )
    max_age: Annotated[int, BelongsTo("round.stale")] = Field(
        default=0, ge=0, le=1024, description='rounds that a contribution may miss with stale = "drop"'
    )
    first_lease: Count = Field(description="sample units in a new peer's first data lease")
    max_lease: Count = Field(description="maximum sample units in one data lease")

    @property
    def in_flight(self) -> int:
        """The number of rounds that may be in flight at once (see :func:`rounds_in_flight`)."""
        return rounds_in_flight(self.overlap, self.fragments, self.inner_steps)

    @property
    def is_checked(self) -> bool:
        """Whether contributions and averages are signed, and members check the reducers."""
        return self.robust and self.check

    @property
    def is_guarded(self) -> bool:
        """Whether speeds count only within an allowance, and the quorum counts contributions and votes."""
        return self.robust and self.allowance > 0

    @property
    def contributors(self) -> int:
        """The fewest full contributions in a round that averages.

        A quorum below three cannot outvote anybody, unless the run expects more nodes, whom a roster must not omit.
        """
        return self.quorum if self.is_guarded and (self.quorum > 2 or self.nodes > 3) else 1

    @property
    def _fits(self) -> bool:
        """Whether ``overlap`` and ``fragments`` fit in ``inner_steps``. If not, errors that follow are left out."""
        return max(self.overlap, self.fragments) <= self.inner_steps

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        problems = []
        if self.quorum > self.max_group:
            problems.append(
                f"quorum = {self.quorum} exceeds max_group = {self.max_group}: no round could start; the maximum is "
                f"{self.max_group}"
            )
        if self.nodes > self.max_group:
            problems.append(
                f"nodes = {self.nodes} exceeds max_group = {self.max_group}; raise max_group, or set nodes = 0 for "
                "groups that take turns"
            )
        if self.first_lease > self.max_lease:
            problems.append(
                f"first_lease = {self.first_lease} exceeds max_lease = {self.max_lease}; the maximum is "
                f"{self.max_lease}"
            )
        if self.max_lease < self.inner_steps:
            problems.append(
                f"max_lease = {self.max_lease} is below inner_steps = {self.inner_steps}, and each step uses at least "
                "one unit, "
                "so no peer could ever finish its inner steps"
            )
        problems += self._overlap_problems()
        problems += self._due_problems()
        problems += self._least_problems()
        if self.eager != 0.5 and self.merge != "eager":
            problems.append(
                f'eager = {self.eager:g} with merge = "{self.merge}" does nothing; set it to 0.5, or merge to "eager"'
            )
        if self.max_age and self.stale != "drop":
            problems.append(
                f'max_age = {self.max_age} with stale = "{self.stale}" does nothing; set it to 0, or stale to "drop"'
            )
        if self.stale == "shorten" and self._fits and self.in_flight > 1:
            problems.append(
                f'stale = "shorten" with overlap = {self.overlap} and fragments = {self.fragments}: rounds of several '
                "fragments would be in flight at once, but a stale contribution can only be shortened between "
                f"rounds; the maximum overlap is {self.inner_steps // self.fragments} (inner_steps / fragments), or "
                'use stale = "drop"'
            )
        if self.stale == "discount" and self.weights == "equal":
            problems.append(
                'stale = "discount" with weights = "equal": there are no tokens to discount; use weights = "tokens", '
                'or stale = "keep"'
            )
        if self.weight_cap < self.inner_steps:
            problems.append(
                f"weight_cap = {self.weight_cap} is below inner_steps = {self.inner_steps}; a step has 1 token or more"
            )
        if self.weights == "tokens2/steps" and self.weight_cap**2 > MAX_SAFE_INTEGER * self.inner_steps:
            problems.append(
                f'weight_cap = {self.weight_cap} with weights = "tokens2/steps" lets a contribution weigh more than '
                f"2^53; the maximum is {math.isqrt(MAX_SAFE_INTEGER * self.inner_steps)}"
            )
        if problems:
            raise ValueError("; ".join(problems))
        return self

    def _due_problems(self) -> list[str]:
        rule = f'by = "{self.by}"'
        if self.by == "steps":
            does_nothing = (
                f'every = {self.every:g} with {rule} does nothing; leave it out, or set by to "tokens" or "time"'
            )
            return [does_nothing] if self.every else []
        problems = []
        if self.grace:
            problems.append(
                f"grace = {self.grace:g} with {rule}: grace waits for peers to finish their inner steps, "
                "which these rounds never do; set grace to 0"
            )
        if self._fits and self.in_flight > 1:
            problems.append(
                f"overlap = {self.overlap} with {rule}: rounds of several fragments would be in flight at once, but "
                "the next round is timed from the last commit; the maximum is "
                f"{self.inner_steps // self.fragments} (inner_steps / fragments)"
            )
        if self.by == "time":
            if not 1 <= self.every <= 10**6:
                nearest = 1 if self.every < 1 else 10**6
                problems.append(
                    f"every = {self.every:g} with {rule}: expected 1 to 1000000 seconds; the nearest is {nearest}"
                )
            return problems
        least, most = self.quorum * self.fragments, self.weight_cap * self.max_group
        if not least <= self.every <= most or self.every % 1:
            nearest = min(max(round(self.every), least), most)
            problems.append(
                f"every = {self.every:g} with {rule}: expected a whole number of tokens, between quorum * "
                f"fragments and max_group * weight_cap; the nearest is {nearest}"
            )
        return problems

    def _least_problems(self) -> list[str]:
        least = self.least_steps
        if least > self.inner_steps:
            return [
                f"least_steps = {least} exceeds inner_steps = {self.inner_steps}; the maximum is {self.inner_steps}"
            ]
        if least and self.by != "steps":
            return [f'least_steps = {least} with by = "{self.by}" does nothing; leave it out, or set by to "steps"']
        needed = max(self.fragments, self.overlap * self.fragments)
        if self._fits and 0 < least < needed:
            return [
                f"least_steps = {least} is too small for fragments = {self.fragments} "
                f"with overlap = {self.overlap}; the minimum is {needed}"
            ]
        return []

    def _overlap_problems(self) -> list[str]:
        steps, overlap, fragments = self.inner_steps, self.overlap, self.fragments
        if fragments > steps:
            return [
                f"fragments = {fragments} exceeds inner_steps = {steps}: each fragment needs a round in that many "
                f"steps; the maximum is {steps}, and no more than the model has tensors"
            ]
        if overlap > steps:
            return [
                f"overlap = {overlap} exceeds inner_steps = {steps}: a round would begin before the last one is "
                f"applied; the maximum is {steps}"
            ]
        if overlap and steps <= self.max_lease < steps + overlap:
            return [
                f"max_lease = {self.max_lease} is below inner_steps + overlap = {steps + overlap}, and each step uses "
                "at least one unit, so no peer would have samples for the overlap"
            ]
        if self.merge != "carry" and overlap == 0:
            return [
                f'merge = "{self.merge}" with overlap = 0 does nothing, because no step is made while a round is in '
                'flight; set overlap to 1 or more, or merge to "carry"'
            ]
        if overlap and (self.merge == "overwrite" or (self.merge == "mix" and self.mix == 0)):
            rule = 'merge = "overwrite"' if self.merge == "overwrite" else 'merge = "mix" with mix = 0'
            return self._overwriting_problems(rule)
        return []

    def _overwriting_problems(self, rule: str) -> list[str]:
        """For merge rules that discard the overlapped steps, check that a round averages more than it discards."""
        if self.by != "steps":
            return [
                f'{rule} and by = "{self.by}" can lose as many steps as it averages, because a round may '
                'then have any number of steps; use merge = "carry", or by = "steps"'
            ]
        name = "least_steps" if self.least_steps else "inner_steps"
        fewest = self.least_steps or self.inner_steps
        if self.overlap != fewest:  # a longer overlap is rejected under every merge rule
            return []
        nearest = f"overlap = {fewest - 1}" if fewest > 1 else 'merge = "carry"'
        return [f"{rule} and overlap = {name} = {fewest} can lose as many steps as it averages; use {nearest}"]


class OuterSection(Section):
    """The ``[outer]`` table: the outer optimizer (DiLoCo, arXiv:2311.08105)."""

    optimizer: Literal["nesterov", "delayed-nesterov", "sgd"] = Field(
        description='"nesterov"; "delayed-nesterov" (arXiv 2401.09135) if each round includes only a few of the '
        'peers; or "sgd" without momentum, as published for sparse contributions (arXiv 2508.15706, with lr 1)'
    )
    lr: float = Field(gt=0, le=10, description="outer learning rate")
    momentum: float = Field(ge=0, lt=1, description='outer momentum; 0 with "sgd"')
    period: Annotated[int, BelongsTo("outer.optimizer")] = Field(
        ge=1, le=1024, description='outer steps per momentum update of "delayed-nesterov"; 1 otherwise'
    )
    group_scaling: Annotated[bool, Since(3), NewRuns(True)] = Field(
        default=False,
        description="scale each outer step by its group's share of the swarm's tokens, so that more than "
        "round.max_group nodes can train",
    )

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        problems = []
        if self.optimizer == "sgd" and self.momentum:
            problems.append(
                f'momentum = {self.momentum} with optimizer = "sgd", which has none; set momentum to 0, or optimizer '
                'to "nesterov"'
            )
        if self.optimizer != "delayed-nesterov" and self.period > 1:
            problems.append(
                f'period = {self.period} with optimizer = "{self.optimizer}", which updates momentum in every step; '
                'set period to 1, or optimizer to "delayed-nesterov"'
            )
        if problems:
            raise ValueError("; ".join(problems))
        return self


class CodecSection(Section):
    """The ``[codec]`` table: how pseudo-gradients are compressed."""

    name: Literal["float32", "float16", "int8", "int4", "sparse", "lowrank"] = Field(
        description='"float32", "float16", "int8", "int4" (blockwise; 7.5 times less traffic than "float32"), "sparse" '
        '(only the largest values; see density) or "lowrank" (matrices as factors)'
    )
    version: Annotated[int, BelongsTo("codec.name")] = Field(
        default=1, ge=1, le=2**16,
        description="version of the codec's wire format, including averages: 2 for \"sparse\", 1 for the others",
    )  # fmt: skip
    density: Annotated[int, Since(4, usual=KEPT), BelongsTo("codec.name")] = Field(
        default=KEPT,
        description='values of every 4096 that "sparse" sends: 64, 128 or 256. New runs get 256, which learns best',
    )
    rank: Annotated[int, BelongsTo("codec.name")] = Field(
        default=0, ge=0, description='rank of the "lowrank" factors; 0 with other codecs'
    )
    window: Annotated[int, BelongsTo("codec.name")] = Field(
        default=0, ge=0, le=10**6,
        description="outer steps per fragment between rank estimates, which are capped at rank; 0 disables them",
    )  # fmt: skip
    kept: Annotated[float, BelongsTo("codec.name")] = Field(
        default=0.0, ge=0, lt=1, description="fraction of the outer momentum's energy that the estimated rank must keep"
    )
    error_feedback: float = Field(
        ge=0, le=1, description="fraction of the compression error carried to the next round; 0 disables it"
    )

    @property
    def format(self) -> str:
        """The name under which ``get_codec`` finds the run's codec. Unlike ``name``, it includes the density."""
        return with_density(self.name, self.density)

    @model_validator(mode="after")
    def _known_version(self) -> Self:
        known = CODECS[self.name].version
        if self.version != known:
            newer = "update atoll to take part" if self.version > known else "an older atoll is needed to take part"
            raise VersionError(
                f'codec.version = {self.version} with codec.name = "{self.name}", of which this atoll reads and writes '
                f"version {known} (in a manifest without codec.version it is 1); {newer}, and in a manifest of your "
                f"own set codec.version to {known}"
            )
        return self

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        problems = []
        if self.density not in DENSITIES:
            problems.append(f"density = {self.density} is not supported; set it to 64, 128 or 256")
        elif self.density != KEPT and self.name != "sparse":
            problems.append(
                f'density = {self.density} with name = "{self.name}" does nothing; leave it out, or set name to '
                '"sparse"'
            )
        if self.name in ("sparse", "lowrank") and self.error_feedback == 0:
            share = STRETCH // max(self.density, 1)
            most = f"{share - 1} of {share} values"
            lost = most if self.name == "sparse" else "all but a few directions of each matrix"
            usual = "0.95" if self.name == "sparse" else "1"
            problems.append(
                f'name = "{self.name}" with error_feedback = 0 would discard {lost}; set error_feedback to {usual}, '
                "or use another codec"
            )
        if self.name == "lowrank" and self.rank == 0:
            problems.append('name = "lowrank" needs a rank; set rank to 1 or more')
        if self.window and self.name != "lowrank":
            problems.append(
                f'window = {self.window} with name = "{self.name}", which has no rank to estimate; leave it out, or '
                'set name to "lowrank"'
            )
        if self.window and not self.kept:
            problems.append(f"window = {self.window} needs kept, a fraction between 0 and 1; set kept to 0.9")
        if self.kept and not self.window:
            problems.append(f"kept = {self.kept} without window does nothing; leave it out, or set window to 10")
        if self.name != "lowrank" and self.rank:
            problems.append(
                f'rank = {self.rank} with name = "{self.name}" does nothing; leave it out, or set name to "lowrank"'
            )
        if problems:
            raise ValueError("; ".join(problems))
        return self


class StateSection(Section):
    """The ``[state]`` table: the shape of the global state and the digest of its initial value."""

    parameters: Annotated[int, Fixed()] = Field(ge=1, le=2**40, description="number of elements in the flattened model")
    chunk: Annotated[int, Fixed()] = Field(ge=64, le=2**22, description="elements in a chunk, a power of two")
    layers: Annotated[Layers, Written()] = Field(
        default=(),
        max_length=MAX_LAYERS,
        description="tensor sizes of each layer in flattened order, used to form fragments and to merge by "
        'tensor; empty with one fragment and average = "mean"',
    )
    embeddings: Annotated[Numbers, BelongsTo("round.average")] = Field(
        default=(),
        max_length=MAX_LAYERS,
        description='indices (from 0, in flattened order) of tensors that use the mean even with average = "radial"',
    )
    columns: Columns = Field(
        default=(), max_length=MAX_TENSORS, description='columns of each tensor; empty unless the codec is "lowrank"'
    )
    buffers: Annotated[int, Since(2), Fixed()] = Field(
        default=0, ge=0, le=2**40,
        description="elements at the end of the flattened model, such as BatchNorm statistics, that are averaged "
        "without the outer optimizer and without error feedback",
    )  # fmt: skip
    theta0: str = Field(pattern=_DIGEST, description="digest of the initial state, in hex")
    checkpoint_every: int = Field(ge=1, le=10**6, description="outer steps between checkpoints")

    _check_chunk = field_validator("chunk")(_power_of_two)

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        chunks = -(-self.parameters // self.chunk)
        if chunks > MAX_CHUNKS:
            raise ValueError(
                f"parameters = {self.parameters} makes {chunks} chunks of {self.chunk}, and {MAX_CHUNKS} are allowed; "
                "use larger chunks"
            )
        if self.buffers >= self.parameters:
            raise ValueError(f"buffers = {self.buffers} leaves nothing to train of parameters = {self.parameters}")
        size = sum(sum(layer) for layer in self.layers)
        if self.layers and size != self.parameters:
            raise ValueError(f"layers add up to {size} elements, but parameters = {self.parameters}")
        sizes = [size for layer in self.layers for size in layer]
        if self.columns and len(self.columns) != len(sizes):
            raise ValueError(f"columns lists {len(self.columns)} tensors, but layers has {len(sizes)}")
        for size, width in zip(sizes, self.columns, strict=False):
            if size % width:
                raise ValueError(f"columns: {width} columns do not divide a tensor of {size} elements")
        return self


class BudgetSection(Section):
    """The ``[budget]`` table: the length of the run."""

    rounds: int = Field(
        ge=1, le=10**7, description="outer steps per fragment in the whole run; schedules are scaled to this"
    )
    by: Annotated[Literal["steps", "tokens"], Since(6, "tokens"), BelongsTo("round.by")] = Field(
        default="steps",
        description='what the run counts: outer "steps", or the "tokens" of so many planned rounds, of which longer '
        "rounds use up more",
    )

    @model_serializer(mode="wrap")
    def _without_unused_count(self, handler: SerializerFunctionWrapHandler) -> Any:
        """Leave the newer field out of every dump of a run that does not use it, so that its hashes stay."""
        values = handler(self)
        if self.by == "steps":
            values.pop("by", None)
        return values


class AccessSection(Section):
    """The ``[access]`` table: who may take part."""

    admit: Annotated[Literal["open", "list", "ticket"], Since(3, "ticket")] = Field(
        description='"open" admits any peer, "list" only those listed, "ticket" those invited with `atoll ticket`'
    )
    peers: Annotated[Strings, BelongsTo("access.admit")] = Field(
        max_length=MAX_PEERS, description='peer ids to admit with admit = "list"'
    )
    steerable: Annotated[bool, Since(4), Fixed()] = Field(
        default=False, description="whether the owner can change, pause and rewind the live run with `atoll run`"
    )
    banned: Annotated[Strings, Since(4)] = Field(
        default=(), max_length=MAX_PEERS, description="peer ids that may not take part; `atoll run ban` adds them"
    )

    @model_serializer(mode="wrap")
    def _without_unused_steering(self, handler: SerializerFunctionWrapHandler) -> Any:
        """Leave the newer fields out of every dump of a run that does not use them, so that its hashes stay."""
        values = handler(self)
        for name in ("steerable", "banned"):
            if not getattr(self, name):
                values.pop(name, None)
        return values

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        problems = []
        for peer in (*self.peers, *self.banned):
            try:
                check_peer_id(peer)
            except ValueError as error:
                problems.append(str(error))
        problems += [f"{peer} is listed {count} times" for peer, count in Counter(self.peers).items() if count > 1]
        if self.admit == "list" and not self.peers:
            problems.append('admit = "list" with no peers listed: nobody could take part')
        if self.admit != "list" and self.peers:
            problems.append(
                f'peers are listed, but admit = "{self.admit}" ignores them; use admit = "list" or peers = []'
            )
        if problems:
            raise ValueError("; ".join(problems[:5]))
        return self
