"""The ``[round]`` table of a manifest."""

import math
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from atoll.protocol.diloco.merging import Weights
from atoll.protocol.diloco.round_schedule import By
from atoll.protocol.diloco.staleness import Rule
from atoll.protocol.rules.field_marks import BelongsTo, Fixed, NewRuns, Written
from atoll.protocol.wire.messages import MAX_MEMBERS
from atoll.protocol.wire.ticket import MAX_GRANT

from .values import MAX_SAFE_INTEGER, SECONDS, Count, Section


def rounds_in_flight(overlap: int, fragments: int, inner_steps: int) -> int:
    """Return how many rounds may be in flight at once, each for another fragment: those that start in the overlap."""
    # With 4 fragments and 100 inner steps, a round starts every 25 steps. An overlap of 30 steps then allows 2.
    rounded_up = (overlap * fragments + inner_steps - 1) // inner_steps
    return max(rounded_up, 1)


class RoundSection(Section):
    """The ``[round]`` table: how long a round is and who takes part."""

    inner_steps: int = Field(ge=1, le=10**6, description="inner steps between two outer steps (DiLoCo's H)")
    fragments: Annotated[int, Fixed(), Written()] = Field(
        default=1,
        ge=1,
        description="parts of the model that are averaged in turn, each once per inner_steps",
    )
    packing: Annotated[Literal["balanced", "strided"], Fixed(), Written()] = Field(
        default="balanced",
        description='"balanced" makes fragments of equal size; "strided" assigns layers round-robin',
    )
    by: By = Field(
        default="steps",
        description=(
            'what starts a round: "steps" (a quorum has done inner_steps), "tokens" (the nodes together have `every` '
            'unaveraged tokens) or "time" (`every` seconds after the last outer step)'
        ),
    )
    every: Annotated[float, BelongsTo("round.by")] = Field(
        default=0,
        ge=0,
        le=MAX_SAFE_INTEGER,
        description='tokens (by = "tokens") or seconds (by = "time") between rounds',
    )
    least_steps: Annotated[int, BelongsTo("codec.name"), BelongsTo("round.by")] = Field(
        default=0,
        ge=0,
        le=10**6,
        description="minimum inner steps as they shrink with the estimated rank (codec.window); 0 keeps them fixed",
    )
    nodes: int = Field(
        default=0,
        ge=0,
        le=MAX_MEMBERS,
        description="planned nodes or lanes; those present divide a batch of nodes * inner.batch by their speed. With "
        "0, each has inner.batch",
    )
    quorum: int = Field(
        ge=1,
        le=MAX_MEMBERS,
        description=(
            "fewest nodes in a round; with robust, also the fewest votes and full updates, if it is 3 or more or 4 or "
            "more nodes are planned"
        ),
    )
    max_group: int = Field(
        ge=1,
        le=MAX_MEMBERS,
        description=(
            "most nodes in a round; more stand by, or take turns if round.nodes is 0, which needs outer.group_scaling"
        ),
    )
    silence: Annotated[float, SECONDS] = Field(
        ge=0.1, le=120, description="seconds of silence after which a node counts as failed"
    )
    grace: Annotated[float, BelongsTo("round.by")] = Field(
        ge=0, le=1, description="how long to wait for late nodes, as a fraction of the inner steps' duration"
    )
    overlap: int = Field(
        ge=0,
        le=10**6,
        description=(
            "inner steps that a node may take during averaging; with a token budget and no stages, inner_steps / "
            "fragments means no limit"
        ),
    )
    merge: Literal["carry", "mix", "overwrite", "eager", "delay"] = Field(
        description='how to merge overlapped steps: "carry" keeps them; "eager" and "delay" also change where '
        'training goes on from; "mix" and "overwrite" are retired'
    )
    mix: Annotated[float, BelongsTo("round.merge")] = Field(
        ge=0, lt=1, description='always 0.5; only the retired merge = "mix" used it'
    )
    eager: Annotated[float, BelongsTo("round.merge")] = Field(
        default=0.5,
        gt=0,
        le=1,
        description='fraction of a node\'s own update that merge = "eager" applies before the average arrives',
    )
    average: Literal["mean", "radial"] = Field(
        default="mean",
        description='weighted "mean", or "radial": each tensor\'s mean norm times its mean direction',
    )
    weights: Weights = Field(
        default="tokens",
        description='weight of an update in the average; "tokens2/steps" is tokens squared / inner steps',
    )
    robust: Annotated[bool, NewRuns(True)] = Field(
        default=False,
        description="cap weights near the median, clip outlying updates, and check the averaging",
    )
    check: bool = Field(default=False, description="retired; it is implied by robust")
    minority: Annotated[bool, NewRuns(True, needs_robust=True)] = Field(
        default=False,
        description="with robust: keep, within a limit, the token rows and experts that only a minority trains",
    )
    allowance: Annotated[int, NewRuns(1, needs_robust=True)] = Field(
        default=0,
        ge=0,
        le=MAX_GRANT,
        description=(
            "with robust: a node counts up to this multiple of the median node, unless its invitation grants more"
        ),
    )
    strict: bool = Field(default=False, description="retired; it is implied by robust")
    pace: Annotated[
        Literal["slowest", "majority"],
        NewRuns("majority"),
    ] = Field(
        default="slowest",
        description='whose links a round waits for; with "majority", slower nodes send only part of each update',
    )
    helpers: Annotated[bool, NewRuns(True)] = Field(
        default=False, description="let servers and `atoll helper` average for the nodes"
    )
    # The sum of tokens along the chain must fit in 63 bits.
    weight_cap: Count = Field(le=2**40, description="most tokens that one update counts for")
    stale: Rule = Field(
        default="keep",
        description=(
            'for an update that missed rounds: "keep" it, "shorten" it to one round\'s length (nodes with unlimited '
            'overlap drop it after three), "discount" its tokens by 1 + the rounds missed, or "drop" it'
        ),
    )
    max_age: Annotated[int, BelongsTo("round.stale")] = Field(
        default=0, ge=0, le=1024, description='rounds that an update may miss with stale = "drop"'
    )
    first_lease: Count = Field(description="samples first reserved for a new node")
    max_lease: Count = Field(description="most samples reserved for a node at once")
    reclaim: bool = Field(
        default=False,
        description=(
            "pass on the samples of nodes that have left, and limit reservations beyond counted work; on in a new run "
            "with a token budget"
        ),
    )

    @property
    def in_flight(self) -> int:
        """The number of rounds that may be in flight at once (see :func:`rounds_in_flight`)."""
        return rounds_in_flight(self.overlap, self.fragments, self.inner_steps)

    @property
    def contributors(self) -> int:
        """The fewest full contributions in a round that averages.

        It is ``quorum`` if the run has allowances and either ``quorum >= 3`` or ``nodes >= 4``, and otherwise 1. The
        members of a smaller run cannot outvote a liar, so ``contributors > 1`` also turns on the objections to rosters.
        """
        if self.robust and self.allowance > 0 and (self.quorum > 2 or self.nodes > 3):
            return self.quorum
        return 1

    @property
    def _fits_inner_steps(self) -> bool:
        """Whether ``overlap`` and ``fragments`` fit in ``inner_steps``. If not, errors that follow are left out."""
        return max(self.overlap, self.fragments) <= self.inner_steps

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        problems = [
            *self._size_problems(),
            *self._overlap_problems(),
            *self._trigger_problems(),
            *self._least_steps_problems(),
            *self._merging_problems(),
            *self._weight_problems(),
        ]
        if problems:
            raise ValueError("; ".join(problems))
        return self

    def _size_problems(self) -> list[str]:
        """Check the sizes of groups and of leases."""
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
                "one unit, so no peer could ever finish its inner steps"
            )
        return problems

    def _overlap_problems(self) -> list[str]:
        steps = self.inner_steps
        overlap = self.overlap
        fragments = self.fragments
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
        if self.merge in ("eager", "delay") and overlap == 0:
            return [
                f'merge = "{self.merge}" with overlap = 0 does nothing, because no step is made while a round is in '
                'flight; set overlap to 1 or more, or merge to "carry"'
            ]
        return []

    def _trigger_problems(self) -> list[str]:
        """Check ``by`` and ``every``, which decide when a round is due."""
        rule = f'by = "{self.by}"'
        if self.by == "steps":
            if self.every:
                return [
                    f'every = {self.every:g} with {rule} does nothing; leave it out, or set by to "tokens" or "time"'
                ]
            return []
        problems = []
        if self.grace:
            problems.append(
                f"grace = {self.grace:g} with {rule}: grace waits for peers to finish their inner steps, "
                "which these rounds never do; set grace to 0"
            )
        if self._fits_inner_steps and self.in_flight > 1:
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
        fewest_tokens = self.quorum * self.fragments
        most_tokens = self.weight_cap * self.max_group
        if not fewest_tokens <= self.every <= most_tokens or self.every % 1:
            nearest = min(max(round(self.every), fewest_tokens), most_tokens)
            problems.append(
                f"every = {self.every:g} with {rule}: expected a whole number of tokens, between quorum * "
                f"fragments and max_group * weight_cap; the nearest is {nearest}"
            )
        return problems

    def _least_steps_problems(self) -> list[str]:
        least = self.least_steps
        if least > self.inner_steps:
            return [
                f"least_steps = {least} exceeds inner_steps = {self.inner_steps}; the maximum is {self.inner_steps}"
            ]
        if least and self.by != "steps":
            return [f'least_steps = {least} with by = "{self.by}" does nothing; leave it out, or set by to "steps"']
        needed = max(self.fragments, self.overlap * self.fragments)
        if self._fits_inner_steps and 0 < least < needed:
            return [
                f"least_steps = {least} is too small for fragments = {self.fragments} "
                f"with overlap = {self.overlap}; the minimum is {needed}"
            ]
        return []

    def _merging_problems(self) -> list[str]:
        """Check ``eager`` and the treatment of stale contributions."""
        problems = []
        if self.eager != 0.5 and self.merge != "eager":
            problems.append(
                f'eager = {self.eager:g} with merge = "{self.merge}" does nothing; set it to 0.5, or merge to "eager"'
            )
        if self.max_age and self.stale != "drop":
            problems.append(
                f'max_age = {self.max_age} with stale = "{self.stale}" does nothing; set it to 0, or stale to "drop"'
            )
        if self.stale == "shorten" and self._fits_inner_steps and self.in_flight > 1:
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
        return problems

    def _weight_problems(self) -> list[str]:
        problems = []
        if self.weight_cap < self.inner_steps:
            problems.append(
                f"weight_cap = {self.weight_cap} is below inner_steps = {self.inner_steps}; a step has 1 token or more"
            )
        if self.weights == "tokens2/steps" and self.weight_cap**2 > 2**53 * self.inner_steps:
            problems.append(
                f'weight_cap = {self.weight_cap} with weights = "tokens2/steps" lets a contribution weigh more than '
                f"2^53; the maximum is {math.isqrt(2**53 * self.inner_steps)}"
            )
        return problems
