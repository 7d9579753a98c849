"""The manifest's rules for averaging: the weight of each contribution, and whether merging is radial or robust.

A roster lists each member's inner steps and its tokens, the latter in a field named ``weight``. The averaging weights
follow from these numbers and, with allowances, from each chunk's list of contributors. Every peer can thus compute the
averaging weights, and no message carries them.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, Protocol

from .radial import Part, Radial
from .robust import WEIGHT_LIMIT, Sizes, cap_weights, counted_within, leeway_of
from .selective import Selective

Weights = Literal["tokens", "tokens2/steps", "equal"]


class Stated(Protocol):
    """The size that a member reports for its contribution: tokens (``weight``, 0 for none) and inner steps."""

    @property
    def weight(self) -> int: ...

    @property
    def steps(self) -> int: ...


@dataclass(frozen=True)
class Merging:
    """Computes the weight of each contribution to an average.

    Only stored chains lack leeway, strictness or precision, or are robust without allowances and checks
    (:class:`~atoll.protocol.rules.ruleset.Ruleset`).

    Args:
        weights: The rule. ``tokens`` weights by tokens and ``equal`` gives every contributor 1. ``tokens2/steps`` uses
            tokens² / steps (Decoupled DiLoCo, arXiv 2604.21428), which favours fewer and larger steps.
        cap: The most tokens that one contribution counts for (``round.weight_cap``).
        inner_steps: The inner steps per round. One step counts for at most ``cap / inner_steps`` tokens, so that a
            member cannot dominate the average by reporting too few steps.
        radial: The tensors that are merged radially, or None to use the weighted mean for all.
        fragment: The fragment that chunk indices refer to.
        robust: Whether weights are capped by a median and contributions are clipped (:mod:`.robust`).
        allowance_of: Returns a member's allowance, as a multiple of the median member's work. It is granted, as by
            ``ticket issue --speed``, and not measured. It is None in a run without allowances.
        checked: Whether reducers attest their averages (:mod:`atoll.protocol.rules.attestation`).
        is_divided: Whether the nodes divide one batch. In a run with allowances, a weight is at most the allowance
            times the median, and without a divided batch also at most twice the median.
        selective: The tensors in which clipping spares what only a minority trains, or None.
        has_leeway: Whether clipping spares honest contributions that are light, have unusual steps or face a copy.
        is_strict: Whether a granted speed counts only while the member's update agrees with the others.
        is_precise: Whether inner products are summed in float64 wherever two contributions oppose each other.
    """

    weights: Weights
    cap: int
    inner_steps: int
    radial: Radial | None = None
    fragment: int = 0
    robust: bool = False
    allowance_of: Callable[[Any], int] | None = None
    checked: bool = False
    is_divided: bool = False
    selective: Selective | None = None
    has_leeway: bool = True
    is_strict: bool = True
    is_precise: bool = True

    def of(self, fragment: int) -> Merging:
        """Return the same rules for the chunks of ``fragment``."""
        return self if fragment == self.fragment else replace(self, fragment=fragment)

    @property
    def part(self) -> Part | None:
        """The fragment's radially merged tensors, or None if merging is not radial."""
        return Part(self.radial, self.fragment) if self.radial is not None else None

    def pieces(self, index: int) -> int | None:
        """Return the number of radially merged pieces in a chunk, or None if merging is not radial."""
        return len(self.radial.pieces(self.fragment, index)) if self.radial is not None else None

    @property
    def most_norms(self) -> int:
        """An upper bound on the number of norms that a contribution to one chunk carries."""
        return self.radial.most if self.radial is not None else 0

    def stated(self, tokens: int, steps: int) -> tuple[int, int]:
        """Return the tokens and steps to report for a contribution.

        Tokens are limited to ``cap``, and steps are scaled down with them so that the tokens per step stay the same.
        """
        if tokens <= self.cap:
            return tokens, steps
        return self.cap, -(-steps * self.cap // tokens)

    def weight(self, member: Stated) -> int:
        """Return a member's averaging weight before the median limits it: at least 1 if it has tokens, otherwise 0."""
        tokens = member.weight
        if not tokens:
            return 0
        if self.weights == "equal":
            return 1
        if self.weights == "tokens":
            return tokens
        least = -(-tokens * self.inner_steps // self.cap)
        return max(tokens * tokens // max(member.steps, least), 1)

    def roster_weights(self, members: Sequence[Stated]) -> list[int]:
        """Return the averaging weight of each member of a roster, in a run without allowances."""
        weights = [self.weight(member) for member in members]
        return cap_weights(weights) if self.robust else weights

    def chunk_weights(self, members: Sequence[Stated], inside: Sequence[int]) -> list[int]:
        """Return the averaging weights of a chunk's contributors, whose roster indices are ``inside``.

        With allowances, only the contributors set the median. Entries of absent members, which a coordinator can make
        up, therefore have no effect.
        """
        if self.allowance_of is None:
            weights = self.roster_weights(members)
            return [weights[i] for i in inside]
        allowances = [self.allowance_of(members[i]) for i in inside]
        limits = allowances if self.is_divided else [min(allowance, WEIGHT_LIMIT) for allowance in allowances]
        return counted_within([self.weight(members[i]) for i in inside], limits)

    def step_multiple(self, member: Stated) -> int:
        """Return the multiple of the median member's steps that counts for a member, in a run with allowances.

        With a divided batch, a fast member takes larger steps instead of more. If it could claim more, it could make
        the whole average several times too long, so it is granted only weight.
        """
        assert self.allowance_of is not None
        return 1 if self.is_strict and self.is_divided else self.allowance_of(member)

    def total(self, members: Sequence[Stated], inside: Sequence[int]) -> int:
        """Return the total weight of the members whose indices are in ``inside``."""
        return sum(self.chunk_weights(members, inside))

    def chunk_sizes(self, members: Sequence[Any], inside: Sequence[int], index: int, values: int) -> Sizes:
        """Return :meth:`sizes` with the floor of chunk ``index``, which is sent as so many ``values``."""
        sizes = self.sizes(members, inside)
        if self.selective is None:
            return sizes
        usual_rms = self.selective.usual_rms(self.fragment, index, [members[i].scales for i in inside])
        return sizes.with_floor(usual_rms * math.sqrt(values))

    def sizes(self, members: Sequence[Stated], inside: Sequence[int]) -> Sizes:
        """Return what robust merging needs to know of a chunk's contributors, of which there must be at least one."""
        stated, weights = [members[i] for i in inside], self.chunk_weights(members, inside)
        uncapped, steps = list(map(self.weight, stated)), [member.steps for member in stated]
        if self.allowance_of is None:
            sizes = Sizes.of(weights, uncapped, steps, self.inner_steps)
        else:
            allowed = Sizes.on_trial if self.is_strict else Sizes.allowed
            sizes = allowed(weights, uncapped, steps, list(map(self.step_multiple, stated)))
            sizes = replace(sizes, is_divided=self.is_divided)
        if self.has_leeway:
            return replace(sizes, leeway=leeway_of(weights), is_lenient=True)
        return sizes
