"""Reference values for a commit's averages.

They are recomputed from the contributions in float64, with the documented formulas and none of the protocol's code.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from itertools import accumulate, chain
from statistics import median, median_high, median_low

import numpy as np

from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Body, decode
from atoll.protocol.wire.ticket import Badge

CANCELLATION = 256
"""How much clipping magnifies the rounding errors of float32 if its radius is at least a fifth of the median norm."""
NUDGE = 1e-9
"""The relative change of the first centre by which the growth of errors is measured."""


def weights(body: Body, manifest: Manifest, *, cap: bool = True) -> list[int]:
    """What each member's contribution weighs."""
    rules = manifest.round
    found = []
    for member in body.roster.members:
        t, s = member.weight, member.steps
        if rules.weights == "equal":
            found.append(int(t > 0))
        elif rules.weights == "tokens" or not t:
            found.append(t)
        else:
            found.append(max(int(t * t // max(s, -(-t * rules.inner_steps // rules.weight_cap))), 1))
    return capped(found) if rules.robust and cap else found


def capped(values: list[int]) -> list[int]:
    return [min(value, int(2 * median(filter(None, values)))) if value else 0 for value in values]


def speeds(body: Body, manifest: Manifest) -> list[int]:
    """Each member's allowance."""
    granted = [decode(member.badge, Badge).claim.ticket.speed if member.badge else 1 for member in body.roster.members]
    return [max(speed, manifest.round.allowance) for speed in granted]


def trim_of(norms: np.ndarray, lengths: np.ndarray, surplus: np.ndarray) -> np.ndarray:
    """The factors by which contributions with more steps than their allowance are shortened before clipping."""
    return np.clip(np.median(norms / lengths) * lengths / np.maximum(norms, 1e-300), 1 / surplus, 1)


def fitted(norms: np.ndarray, lengths: np.ndarray) -> np.ndarray:
    """The lengths by which contributions with these trimmed norms are clipped."""
    usual = np.median(norms / lengths)
    if not usual:
        return lengths
    return np.array([min(max(norm / usual, 1 / 4), max(most, 1)) for norm, most in zip(norms, lengths, strict=True)])


def kept_of(length: float, limit: float) -> float:
    return 1.0 if length <= limit else limit / length if length <= 2 * limit else 4 * (limit / length) ** 3


def leeways(weight: list[int]) -> np.ndarray:
    """The factors by which the limits of contributions with these weights are wider."""
    return np.array([min(max(median_high(weight) / each, 1) ** 0.5, 4) for each in weight])


def norm_factors(norms: np.ndarray, lengths: np.ndarray, leeway: np.ndarray | float = 1.0, spared=0.0) -> np.ndarray:
    """The factors by which norm clipping shortens contributions with these norms."""
    limit = max(1.5 * np.median(norms / lengths), spared) if len(norms) > 2 else np.inf
    return np.array([kept_of(norm, limit) for norm in norms / lengths / leeway])


def centered(x, weight, uncapped, lengths, guarded=False, divided=False, leeway=1.0):
    """The rows of ``x`` after centered clipping, computed on the vectors themselves. Their mean is the result."""
    return clipped(x, weight, shortfall_of(weight, uncapped, lengths), lengths, guarded, divided, leeway)[0]


def shortfall_of(weight, uncapped, stated):
    """The length that the cap on the weights takes from the average."""
    fair = [min(u, w * max(length / 2, 1)) for u, w, length in zip(uncapped, weight, stated, strict=True)]
    return max(np.average(stated, weights=fair) - np.average(stated, weights=weight), 0)


def agreement(x):
    """The share of a granted speed that each row's cosines with the others allow."""
    if len(x) < 3:
        return np.ones(len(x))
    unit = [row / (np.linalg.norm(row) or 1) for row in x]
    medians = np.array([median(row @ other for other in unit if other is not row) for row in unit])
    return np.clip((medians / max(np.median(medians), 0.002) - 0.1) / 0.3, 0, 1)


@dataclass
class Claims:
    """What the members in a chunk have stated, and how much of it counts."""

    weight: np.ndarray
    lengths: np.ndarray
    shortfall: float
    steps: np.ndarray
    """As multiples of the median."""
    uses_speeds: bool = False

    @property
    def surplus(self):
        return np.maximum(self.steps / self.lengths, 1)

    def trusted(self, trust):
        """The claims that count if each member gets this share of its speed."""
        plain_weight, plain_lengths = np.minimum(self.weight, median_high(self.weight)), np.minimum(self.lengths, 1)
        more = self.lengths - plain_lengths
        shortfall = self.shortfall * np.average(trust, weights=more) if more.any() else 0.0
        weight = plain_weight + trust * (self.weight - plain_weight)
        uses_speeds = more.any() or (self.weight > plain_weight).any()
        return Claims(weight, plain_lengths + trust * more, shortfall, self.steps, uses_speeds)


def claims_of(body, manifest, inside):
    rules = manifest.round
    uncapped = np.array(weights(body, manifest, cap=False))[inside]
    speed = np.array(speeds(body, manifest))[inside]
    weight = np.minimum(uncapped, (speed if rules.nodes else np.minimum(speed, 2)) * median_high(uncapped))
    steps = np.array([max(body.roster.members[i].steps, 1) for i in inside])
    steps = steps / median_high(steps)
    lengths = np.clip(steps, 1 / 4, 1 if rules.nodes else speed)
    return Claims(weight, lengths, shortfall_of(weight, uncapped, lengths), steps)


def clipped_as_claimed(x, claims, centre_weight, manifest, leeway, spared):
    """Return the result of :func:`clipped` for untrimmed rows."""
    rows = x * trim_of(np.linalg.norm(x, axis=1), claims.lengths, claims.surplus)[:, None]
    used = fitted(np.linalg.norm(rows, axis=1), claims.lengths)
    least = 0.75 if len(x) == 3 else 0.01
    divided = manifest.round.nodes > 0
    granted = claims.weight if claims.uses_speeds else None
    return clipped(rows, centre_weight, claims.shortfall, used, True, divided, leeway, least, spared, granted)


def clipped(x, weight, shortfall, lengths, guarded, divided, leeway=1.0, least=0.01, spared=0.0, granted=None):
    """Return the result of :func:`centered`, the factor by which it magnifies rounding errors, and what it has kept.

    A reducer takes each squared distance from inner products, so its error is a share of the squared norm. What
    clipping leaves of a vector is then off by a share of norm² / radius, which is large if the rows are nearly equal.
    A row that is partly faded out for opposing the others can also make each iteration magnify the error of the last.
    """
    if len(x) < 3:
        return x, CANCELLATION, np.ones(len(x))
    y = x / lengths[:, None]
    norms = np.linalg.norm(y, axis=1)
    # The centre is a combination of the rows, with these coefficients.
    parts = np.array(weight) / sum(weight) * norm_factors(norms * lengths, lengths, leeway)

    def radius(parts):
        return max(1.25 * np.median(np.linalg.norm(y - parts @ y, axis=1)), least * np.median(norms))

    def kept(parts):
        distances, r = np.linalg.norm(y - parts @ y, axis=1), radius(parts)
        factors = np.array([kept_of(d, r) for d in distances / leeway])
        seen = np.tile(parts, (len(y), 1))
        if divided:
            np.fill_diagonal(seen, parts**2)
        along = (y * (seen @ y)).sum(axis=1)
        usual = np.median(along)
        floor = min(usual - 4 * np.median(np.abs(along - usual)), 0)
        if guarded and usual > floor:
            factors *= np.interp(along / leeway, [floor - (usual - floor) / 2, floor], [0, 1])
        return factors[:, None]

    def iterated(parts):
        for _ in range(10):
            parts = np.average(parts + kept(parts) * (np.eye(len(y)) - parts), axis=0, weights=weight)
        return parts

    start, parts = parts, iterated(parts)
    growth = 1.0
    if guarded and not np.allclose(parts, start):
        nudged = iterated(start * (1 + NUDGE * np.cos(np.arange(len(y)))))
        growth = np.abs(nudged - parts).max() / NUDGE
    centre = parts @ y
    closeness = np.median(norms) / radius(parts) if radius(parts) else 1.0
    factors = kept(parts)
    for row, factor, wider in zip(y, factors, np.broadcast_to(leeway, len(y)), strict=True) if spared else ():
        cosine = row @ centre / (np.linalg.norm(row) * np.linalg.norm(centre) or 1)
        within = kept_of(np.linalg.norm(row - centre) / wider, spared)
        factor[0] = max(factor[0], within * min(max((cosine + 0.3) / 0.2, 0), 1))
    if granted is not None:
        centre = np.average(centre + factors * (y - centre), axis=0, weights=granted)
    rows = (centre + factors * (y - centre)) * lengths[:, None] + shortfall * centre
    return rows, max(CANCELLATION, 16 * growth) * max(closeness / 5, 1.0), factors[:, 0]


def floor_of(body, manifest, index, inside, lengths):
    """The least limit of clipping in a chunk with selective tensors."""
    span = manifest.layout.fragment(body.fragment).span(index)
    elements = np.arange(span.start, span.stop)
    shares = [np.mean(np.searchsorted(bounds, elements, "right") % 2) for bounds in manifest.state.selective]
    sent = manifest.layout.wire(body.fragment, body.roster.rank).size(index)
    squares = [sum(q * s**2 for q, s in zip(shares, body.roster.members[i].scales, strict=False)) for i in inside]
    return 1.5 * median_low(np.sqrt(sent * np.array(squares)) / lengths)


def share(chain_so_far: Sequence[Body], manifest: Manifest) -> Fraction:
    """The last commit's share of the swarm's tokens, computed from the rosters of the whole chain alone."""
    body, most = chain_so_far[-1], manifest.round.max_group
    if not manifest.outer.group_scaling or not body.chunks:
        return Fraction(1)

    def counted(of: Body) -> dict[str, int]:
        stated = {member.peer: member.weight for member in of.roster.members if member.weight}
        second = sorted(stated.values())[-2:][0]
        values = [min(value, second) for value in stated.values()]
        return dict(zip(stated, capped(values) if manifest.round.robust else values, strict=True))

    *before, own = [counted(each) for each in chain_so_far if each.chunks and each.fragment == body.fragment][-65:]
    last = {peer: place for place, group in enumerate(before) for peer in group}
    estimates = []
    for peer, tokens in own.items():
        waited = [*before[last[peer] + 1 if peer in last else min(last.values(), default=0) :], own]
        is_crowded = len(set().union(*waited)) > most and (peer in last or len(body.roster.members) == most)
        total = sum(sum(group.values()) for group in (waited if is_crowded else [own]))
        estimates.append((Fraction(sum(own.values()), total), tokens))
    half = Fraction(sum(own.values()), 2)
    middle = min(value for value, _ in estimates if sum(t for other, t in estimates if other <= value) > half)
    return max(middle, Fraction(1, 128))


def expected(body: Body, manifest: Manifest, x: list[np.ndarray | None]) -> list[tuple[np.ndarray, np.ndarray]]:
    """For each chunk the merged values, and for each of them the magnitude that the codec's error is a share of.

    x: what each member brought, as it travels (one element a model parameter, unless matrices travel as factors); None
    for those who brought nothing.
    """
    part = manifest.layout.wire(body.fragment, body.roster.rank)
    count, roster_weight = len(body.roster.members), weights(body, manifest)
    radial = manifest.round.average == "radial"
    sizes = list(chain.from_iterable(manifest.state.layers)) if radial else []
    starts = [0, *accumulate(sizes)]
    embeddings = set(manifest.state.embeddings)

    def norm(i: int, tensor: int) -> float:
        values = x[i]
        assert values is not None
        return float(np.linalg.norm(values[starts[tensor] : starts[tensor + 1]].astype(np.float64)))

    directions: list[np.ndarray] = []
    bounds: list[np.ndarray] = []
    radii: dict[tuple[int, int], float] = {}
    squares: dict[int, float] = {}
    present: dict[int, int] = {}
    for index, entry in enumerate(body.chunks):
        span, inside = part.span(index), members_in(entry.contributors, count)
        sums, largest, magnified = np.zeros(span.stop - span.start), 0.0, CANCELLATION
        values = {i: np.asarray(x[i])[span].astype(np.float64) for i in inside}
        weight = shares = {i: roster_weight[i] for i in inside}
        if robust := manifest.round.robust and bool(inside):
            rows = np.array(list(values.values()))
            claims = claims_of(body, manifest, inside)
            weight = dict(zip(inside, claims.weight, strict=True))
            leeway = leeways(claims.weight)
            plain = replace(claims.trusted(np.zeros(len(inside))), uses_speeds=False)
            spared = floor_of(body, manifest, index, inside, plain.lengths) if manifest.round.minority else 0.0
            has_centre = not radial and (manifest.codec.name != "sparse" or part.is_exact(index))
            if radial:
                claims = plain
            else:
                kept = clipped_as_claimed(rows, plain, plain.weight, manifest, leeway, spared)[2] if has_centre else 1
                claims = claims.trusted(kept * agreement(rows))
            shares = dict(zip(inside, claims.weight, strict=True))
            lengths, surplus = claims.lengths, claims.surplus
        if robust and has_centre:
            pulled, magnified, _ = clipped_as_claimed(rows, claims, plain.weight, manifest, leeway, spared)
            values = dict(zip(inside, pulled, strict=True))
        elif robust:
            rest = np.ones(len(sums), bool)
            for tensor in set(range(len(sizes))) - embeddings:
                rest[max(starts[tensor] - span.start, 0) : max(starts[tensor + 1] - span.start, 0)] = False
            measured = np.array([np.linalg.norm(values[i][rest]) for i in inside])
            trim = trim_of(measured, lengths, surplus)
            factors = trim * norm_factors(trim * measured, fitted(trim * measured, lengths), leeway, spared)
            for i, factor in zip(inside, factors, strict=True):
                values[i][rest] *= factor
        for tensor, size in enumerate(sizes):
            a, b = max(starts[tensor], span.start), min(starts[tensor] + size, span.stop)
            if a >= b or tensor in embeddings or not inside:
                continue
            norms = {i: norm(i, tensor) for i in inside}
            for i in inside:
                values[i][a - span.start : b - span.start] /= norms[i] or np.inf
            if robust:
                stated = np.array(list(norms.values()))
                stated *= trim_of(stated, lengths, surplus)
                factors = norm_factors(stated, fitted(stated, lengths), leeway)
                norms = dict(zip(inside, stated * factors, strict=True))
            others = {i: max((norms[j] for j in inside if j != i), default=0.0) for i in inside}
            bound = {i: min(norms[i], 100 * others[i]) if others[i] else norms[i] for i in inside}
            radii[index, tensor] = sum(weight[i] * bound[i] for i in inside) / sum(weight.values())
            present[tensor] = present.get(tensor, 0) + b - a
        whole = sum(shares.values())
        for i in inside:
            sums += shares[i] * values[i]
            largest += shares[i] * float(np.abs(values[i]).max())
        if robust and not radial:
            largest *= magnified
        mean = sums / whole if inside else sums
        directions.append(mean)
        bounds.append(np.full(len(mean), float(np.abs(mean).max()) + (largest / whole if inside else 0.0)))
        for tensor, size in enumerate(sizes):
            if (index, tensor) in radii:
                a, b = max(starts[tensor], span.start), min(starts[tensor] + size, span.stop)
                squares[tensor] = squares.get(tensor, 0.0) + float(np.sum(mean[a - span.start : b - span.start] ** 2))
    places: dict[int, list[tuple[np.ndarray, np.ndarray]]] = {}
    for (index, tensor), radius in radii.items():
        span = part.span(index)
        a, b = max(starts[tensor], span.start), min(starts[tensor] + sizes[tensor], span.stop)
        share = np.sqrt(present[tensor] / sizes[tensor])
        factor = radius * share / max(np.sqrt(squares[tensor]), share / 64)
        piece = slice(a - span.start, b - span.start)
        places.setdefault(tensor, []).append((directions[index][piece], bounds[index][piece]))
        for array in places[tensor][-1]:
            array *= factor
    for pieces in places.values():
        # What is off in any of its values is off in the length of a direction, and that in all of them.
        length, off = (np.sqrt(sum(float(np.sum(piece[k] ** 2)) for piece in pieces)) for k in (0, 1))
        for merged, allowed in pieces:
            allowed += 2 * np.abs(merged) * (off / length if length else 0.0)
    return list(zip(directions, bounds, strict=True))
