"""Robust merging: the arithmetic that limits how far one contribution can move an average.

Centered clipping (arXiv 2106.11257) looks for the point a at which Σ wᵢ·clip(xᵢ − a, τ) = 0, where ``clip`` shortens a
longer vector to the length τ, and a very long one to less than τ. That point is a linear combination of the
contributions xᵢ, so the iteration runs on their Gram matrix and never touches a chunk's values. Its bits may differ
between machines, which is harmless because all peers apply the one result of the chunk's reducer. Members that check a
reducer repeat the merge, and compare within a tolerance. docs/spec/protocol.md, Clipping, has the procedure.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import median, median_high, median_low
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]
Doubles = NDArray[np.float64]

FEWEST = 3
"""A chunk is clipped only if it has at least this many contributions. Of two, nobody can tell which one is wrong."""
WEIGHT_LIMIT = 2
"""The largest weight, as a multiple of the roster's median, in a run that does not divide its batch."""
NORM_LIMIT = 1.5
"""The largest norm that norm clipping keeps, as a multiple of the median norm."""
LENGTH_LIMIT = 4
"""Clipping takes a member's steps to be at least the median divided by this factor.

It takes them to be at most the median times the member's allowance, or times this factor in a run without allowances.
"""
RADIUS = 1.25
"""The clipping radius τ, as a multiple of the median distance from the centre."""
TAPER = 2.0
"""Beyond this multiple of the limit, what clipping leaves of a vector falls with the square of its length."""
LEAST_RADIUS = 0.01
"""The smallest τ, as a multiple of the median norm. Distances below it drown in the Gram matrix's rounding errors."""
LEAST_RADIUS_OF_THREE = 0.75
"""The same among three contributions. One that copies another sets their median distance to nearly 0, which would make
the third an outlier. Honest updates of a real model are about this far from their mean."""
FLOOR = 1.5
"""The smallest limit in a selective tensor, as a multiple of the median member's scale (:mod:`.selective`)."""
OPPOSED_COSINES = (-0.3, -0.1)
"""The cosines with the centre at which a contribution gets nothing and all of that limit."""
MAX_LEEWAY = 4.0
"""The largest factor by which a small weight widens a contribution's limit. A sixteenth of the median reaches it."""
SPREAD = 4.0
"""The median deviations by which a product with the centre must be below the median one to count as opposing."""
DELICATE_RADIUS = 0.2
"""Rounding can decide what is clipped if τ is below this multiple of the median norm."""
DELICATE_PRODUCT = 0.002
"""Rounding can also decide if the median product with the centre is below this multiple of the squared median norm."""
AGREEING = (0.1, 0.4)
"""The cosines, as shares of the median member's, at which a contribution gets none and all of its granted speed.

An honest member with larger steps has more than the median member, and one with four times the steps down to a third.
"""
LEAST_COSINE = 0.002
"""The smallest cosine that counts as the median member's, so that rounding decides nothing among unrelated updates."""
ITERATIONS = 10
TILE = 8
"""The rows in a tile of the Gram matrix. At most twice as many contributions are decoded at once."""
PRECISE_BLOCK = 4096
"""The values of each row that are converted to float64 at once."""
FULL = 255
"""The recorded value of a contribution that was clipped to nothing. 0 means that it was not clipped."""


class Products(Protocol):
    """What clipping needs of a Gram matrix."""

    @property
    def diagonal(self) -> Callable[[], Doubles]: ...

    def __matmul__(self, centre: Doubles) -> Doubles: ...


@dataclass(frozen=True)
class Clipping:
    """How to merge one chunk. Both arrays have one element per contribution."""

    coefficients: Doubles
    """The merged chunk is the sum of the contributions times these."""
    kept: Doubles
    """The factor, from 0 to 1, by which clipping shortened the contribution's pull on the average."""
    is_delicate: bool = False
    """Whether a Gram matrix that is rounded differently could give a result that fails a check."""


@dataclass(frozen=True)
class Grants:
    """What granted speeds add to :class:`Sizes` if they count in full. Both arrays have an element per contribution."""

    shares: Doubles
    """The weights beyond the median one, on the scale of :attr:`Sizes.shares`."""
    lengths: Doubles
    """The lengths beyond 1."""
    shortfall: float


@dataclass(frozen=True)
class Sizes:
    """What the roster says about the contributions to a chunk. Both arrays have one element per contribution."""

    shares: Doubles
    """The capped weights, scaled to add up to 1."""
    lengths: Doubles
    """Each contribution's inner steps relative to the median, within a limit. Its norm may grow in proportion."""
    shortfall: float
    """By how much the cap on the weights shortens the average. Clipping adds that back along the centre.

    Three members with the lengths 1, 1 and 4 would weigh 1, 1 and 4, for a mean length of 3. Capped to 1, 1 and 2, the
    mean is 2.5, so the shortfall is 0.5. It is always 0 with an allowance of 1, where no length exceeds 1.
    """
    surplus: Doubles | float = 1.0
    """The factor, at least 1, by which each member's steps exceed its allowance."""
    is_guarded: bool = False
    """Whether the run has allowances, in which case contributions that oppose the centre are removed."""
    is_divided: bool = False
    """Whether the run divides a batch. If so, each contribution is tested for opposing the others, not the centre."""
    leeway: Doubles | float = 1.0
    """The factor, at least 1, by which each contribution may exceed the common limit (:func:`leeway_of`)."""
    is_lenient: bool = False
    """Whether :meth:`lengths_for` and :data:`LEAST_RADIUS_OF_THREE` apply, as they do with leeway."""
    floor: float = 0.0
    """The smallest limit of a norm or a distance, per unit of length. It is 0 outside the selective tensors."""
    grants: Grants | None = None
    """What :meth:`with_speeds` may add, if a member uses a granted speed."""

    @classmethod
    def of(cls, weights: Sequence[int], uncapped: Sequence[int], steps: Sequence[int], inner_steps: int) -> Sizes:
        """Return the sizes in a run without allowances, where steps count up to a full round."""
        counted = np.clip(np.array(steps, np.float64), 1, inner_steps)
        return cls._with(weights, uncapped, np.clip(counted / np.median(counted), 1 / LENGTH_LIMIT, LENGTH_LIMIT))

    @classmethod
    def allowed(
        cls, weights: Sequence[int], uncapped: Sequence[int], steps: Sequence[int], speeds: Sequence[int]
    ) -> Sizes:
        """Return the sizes if each member's steps count up to its allowance (``speeds``) times the upper median."""
        stated = np.maximum(np.array(steps, np.float64), 1) / max(median_high(steps), 1)
        lengths = np.clip(stated, 1 / LENGTH_LIMIT, speeds)
        return replace(cls._with(weights, uncapped, lengths), surplus=np.maximum(stated / lengths, 1), is_guarded=True)

    @classmethod
    def on_trial(
        cls, weights: Sequence[int], uncapped: Sequence[int], steps: Sequence[int], speeds: Sequence[int]
    ) -> Sizes:
        """Return the sizes as if nobody had a speed, with the rest of :meth:`allowed` as their :attr:`grants`."""
        granted = cls.allowed(weights, uncapped, steps, speeds)
        no_speeds = [1] * len(weights)
        plain_weights = counted_within(weights, no_speeds)
        plain = cls.allowed(plain_weights, plain_weights, steps, no_speeds)
        more_shares = (np.array(weights, np.float64) - plain_weights) / sum(plain_weights)
        more_lengths = granted.lengths - plain.lengths
        if not (more_shares.any() or more_lengths.any()):
            return plain
        return replace(plain, grants=Grants(more_shares, more_lengths, granted.shortfall))

    @classmethod
    def _with(cls, weights: Sequence[int], uncapped: Sequence[int], lengths: Doubles) -> Sizes:
        shares = np.array(weights, np.float64) / sum(weights)
        # Only to find the shortfall, undo the cap as far as the steps justify. A member of length 4, whose weight was
        # capped at 2 medians, is believed up to 4 medians. With an allowance of 1, as in a hosted run, no length
        # exceeds 1 and the shortfall is 0.
        backed_by_steps = np.maximum(lengths / WEIGHT_LIMIT, 1) * weights
        without_cap = np.minimum(np.array(uncapped, np.float64), backed_by_steps)
        length_without_cap = without_cap @ lengths / without_cap.sum()
        shortfall = max(float(length_without_cap - shares @ lengths), 0.0)
        return cls(shares, lengths, shortfall)

    def with_floor(self, usual_norms: Doubles) -> Sizes:
        """Return these sizes for a chunk in which each member would have this norm, if its data trained the chunk."""
        return replace(self, floor=FLOOR * median_low((usual_norms / self.lengths).tolist()))

    def with_speeds(self, trust: Doubles) -> Sizes:
        """Return these sizes with the share ``trust``, from 0 to 1, of each member's grants."""
        grants = self.grants
        if grants is None:
            return self
        shares = self.shares + trust * grants.shares
        lengths = self.lengths + trust * grants.lengths
        trusted_length = float(trust @ grants.lengths / grants.lengths.sum()) if grants.lengths.any() else 0.0
        return replace(
            self,
            shares=shares / shares.sum(),
            lengths=lengths,
            shortfall=trusted_length * grants.shortfall,
            surplus=np.maximum(self.surplus * self.lengths / lengths, 1),
            grants=None,
        )

    def trim(self, norms: Doubles) -> Doubles:
        """Return the factors that scale down the updates of members with more steps than their allowance covers.

        With an allowance of 1, an update of 4 times the median steps shrinks towards the median norm, by a factor of at
        most 4.

        Trimming comes before clipping and is not recorded, so an honest fast member keeps its direction and does not
        become an offender. A liar gains nothing, because it could have sent the shorter vector itself.
        """
        limit = float(np.median(norms / self.lengths)) * self.lengths
        factors: Doubles = np.divide(limit, norms, out=np.ones(len(norms)), where=norms > limit)
        return np.maximum(factors, 1 / self.surplus)

    def lengths_for(self, norms: Doubles) -> Doubles:
        """Return the lengths by which clipping divides contributions with these trimmed norms.

        An update does not grow in proportion to its steps, so an honest member with unusual steps would be an outlier.
        Each contribution therefore gets the length that explains its norm best, among those that its member could have
        stated anyway: from the shortest to the median, or to its own if that is longer.
        """
        usual = float(np.median(norms / self.lengths))
        if not (self.is_lenient and usual):
            return self.lengths
        return np.clip(norms / usual, 1 / LENGTH_LIMIT, np.maximum(self.lengths, 1))

    def norm_factors(self, norms: Doubles) -> Doubles:
        """Return :func:`norm_factors` for contributions with these trimmed norms."""
        return norm_factors(norms, self.lengths_for(norms), self.leeway, self.floor)


def cap_weights(weights: Sequence[int]) -> list[int]:
    """Limit each weight to twice the median of the nonzero weights. The arithmetic is exact."""
    ordered = sorted(weight for weight in weights if weight)
    if not ordered:
        return list(weights)
    limit = WEIGHT_LIMIT * (ordered[(len(ordered) - 1) // 2] + ordered[len(ordered) // 2]) // 2
    return [min(weight, limit) for weight in weights]


def counted_within(values: Sequence[int], speeds: Sequence[int]) -> list[int]:
    """Limit each value to its multiple in ``speeds`` of the upper median of the nonzero values."""
    usual = median_high([value for value in values if value] or [0])
    return [min(value, multiple * usual) for value, multiple in zip(values, speeds, strict=True)]


def leeway_of(weights: Sequence[int]) -> Doubles:
    """Return the factor by which each contribution, given its positive weight, may be noisier than the median one.

    The noise of a mean falls with the square root of its samples, so a ninth of the tokens gives three times the noise.
    A liar gains nothing by claiming that ninth. Its pull is its weight times its limit: 1/9 × 3, a third of the usual.
    """
    ratios = median_high(weights) / np.array(weights, np.float64)
    return np.clip(np.sqrt(ratios), 1, MAX_LEEWAY)


def kept_with(kept: float, leeway: float) -> float:
    """Return what clipping would have left of a contribution of which it left ``kept``, given ``leeway``."""
    if not kept:
        return 0.0
    # This inverts _shortened: a vector of `excess` times the limit keeps 1 / excess, or TAPER² / excess³ beyond TAPER.
    excess = min(1 / kept, (TAPER**2 / kept) ** (1 / 3))
    return float(_shortened(np.array([excess]), leeway)[0])


def norm_factors(norms: Doubles, lengths: Doubles, leeway: Doubles | float = 1.0, floor: float = 0.0) -> Doubles:
    """Return factors that shorten each norm, per unit of length and leeway, to :data:`NORM_LIMIT` times the median."""
    if len(norms) < FEWEST:
        return np.ones(len(norms))
    limit = max(NORM_LIMIT * float(np.median(norms / lengths)), floor)
    return _shortened(norms / lengths / leeway, limit)


def clip_norms(norms: Doubles, sizes: Sizes) -> Clipping:
    """Return the weighted mean of the contributions after :func:`norm_factors` has shortened them."""
    trim = sizes.trim(norms)
    kept = sizes.norm_factors(trim * norms)
    return Clipping(trim * kept * sizes.shares, kept)


def agreement(gram: Doubles) -> Doubles:
    """Return how well each of at least three contributions agrees with most others, from 0 to 1.

    The measure is its median cosine with the others, which accomplices cannot raise while they are a minority. Zeros,
    noise and reversed updates get 0.
    """
    count = len(gram)
    norms = np.sqrt(gram.diagonal())
    scale = np.outer(norms, norms)
    cosines = np.divide(gram, scale, out=np.zeros_like(gram), where=scale > 0)
    with_others = cosines[~np.eye(count, dtype=np.bool_)].reshape(count, count - 1)
    medians = np.median(with_others, axis=1)
    usual = max(float(np.median(medians)), LEAST_COSINE)
    agreeing: Doubles = np.interp(medians / usual, AGREEING, (0, 1))
    return agreeing


def clip_centered(gram: Doubles | Products, sizes: Sizes) -> Clipping:
    """Return the weighted mean of the contributions after each has been pulled to within τ of their centre.

    Granted speeds, if ``sizes`` holds them apart, have no say in the centre: two members with a speed of 4 outweigh six
    others, and would otherwise be the centre. A speed counts as far as its member is unclipped without it, and as far
    as it has the :func:`agreement` of the others.

    Args:
        gram: The inner products of the contributions. With grants, this must be the whole matrix.
        sizes: Their weights and lengths.
    """
    plain = _clip_around_centre(gram, sizes, sizes.shares)
    if sizes.grants is None:
        return plain
    assert isinstance(gram, np.ndarray)
    trust = plain.kept * agreement(gram)
    granted = _clip_around_centre(gram, sizes.with_speeds(trust), sizes.shares)
    # Near a trust of 0, a speed of 100 magnifies its rounding error a hundred times.
    has_grant = (sizes.grants.shares > 0) | (sizes.grants.lengths > 0)
    is_doubted = bool((trust[has_grant] < 1).any())
    return replace(granted, is_delicate=plain.is_delicate or granted.is_delicate or is_doubted)


def _clip_around_centre(gram: Doubles | Products, sizes: Sizes, centre_shares: Doubles) -> Clipping:
    """Find the centre with the weights ``centre_shares``, and clip around it.

    The centre is found for the contributions divided by their lengths. The iteration starts at the result of
    :func:`clip_norms`, and τ follows the median distance to the current centre. The shortfall in length is made up
    along the centre, which a fast minority does not control.
    """
    shares = sizes.shares
    norms = np.sqrt(gram.diagonal())
    start = clip_norms(norms, replace(sizes, floor=0.0))
    trim = sizes.trim(norms)
    lengths = sizes.lengths_for(trim * norms)
    if len(shares) < FEWEST:
        return start
    scale = trim / lengths
    if isinstance(gram, np.ndarray):
        # Scale the matrix once instead of scaling each product, so that it rounds as for stored proofs.
        gram = gram * np.outer(trim, trim) / np.outer(lengths, lengths)
        scale = np.ones(len(scale))
    squares = scale * scale * gram.diagonal()
    median_norm = float(np.median(np.sqrt(squares)))
    least_radius = LEAST_RADIUS_OF_THREE if sizes.is_lenient and len(shares) == FEWEST else LEAST_RADIUS
    is_delicate = False

    def factors(centre: Doubles) -> Doubles:
        """Return the share of each contribution's pull that is kept around this centre."""
        nonlocal is_delicate
        products = scale * (gram @ (scale * centre))
        distances = np.sqrt(np.maximum(squares - 2 * products + centre @ products, 0))
        radius = max(RADIUS * median(distances.tolist()), least_radius * median_norm)
        if sizes.is_divided:
            # The centre contains each contribution, whose product with itself is positive even if it opposes all
            # others. Subtract that term, except for a small part: a quarter of it for one of four equal members. That
            # part keeps noise from making an honest product negative in a small group.
            products -= centre * (1 - centre) * squares
        if radius < DELICATE_RADIUS * median_norm:
            is_delicate = True
        if sizes.is_guarded and median(products.tolist()) < DELICATE_PRODUCT * median_norm**2:
            is_delicate = True
        kept = _shortened(distances / sizes.leeway, radius)
        if not sizes.is_guarded:
            return kept
        unopposed = _unopposed(products, sizes.leeway)
        # Fading is so steep that each iteration can magnify the error of the last.
        if sizes.is_lenient and ((unopposed > 0) & (unopposed < 1)).any():
            is_delicate = True
        return kept * unopposed

    centre = centre_shares * start.kept
    kept = factors(centre)
    # There is no tolerance that ends this early. Near the edge of a rule, the small difference would let an attacker
    # make an honest reducer look false.
    for _ in range(ITERATIONS):
        previous = centre
        centre = centre * (centre_shares @ (1 - kept)) + centre_shares * kept
        if not (centre == previous).all():
            kept = factors(centre)
    if sizes.floor:  # The centre was found without the floor, so that a minority cannot drag it along.
        products = scale * (gram @ (scale * centre))
        kept = np.maximum(kept, _spared(squares, products, float(centre @ products), sizes))
    if centre_shares is not shares:  # What is kept is settled, so the granted weights may now improve the centre.
        centre = centre * (shares @ (1 - kept)) + shares * kept
    along = (shares * lengths) @ (1 - kept) + sizes.shortfall
    return Clipping(trim * (centre / lengths * along + shares * kept), kept, is_delicate)


def gram_matrix(count: int, size: int, decode: Callable[[int, Floats], None], *, is_precise: bool = False) -> Doubles:
    """Return the inner products of ``count`` vectors of ``size`` values. ``decode(i, out)`` writes vector i.

    They are summed in float32, or in float64 if ``is_precise``.
    """
    multiply = _multiply_precisely if is_precise else np.matmul
    gram, scales = np.empty((count, count)), np.empty(count)
    buffers = np.empty((min(count, 2 * TILE), size), np.float32)

    def load(rows: slice, into: Floats) -> Floats:
        for number, row in zip(range(rows.start, rows.stop), into, strict=False):
            decode(number, row)
            scales[number] = _normalise(row)
        return into[: rows.stop - rows.start]

    if count <= len(buffers):
        whole = load(slice(0, count), buffers)
        gram[:] = multiply(whole, whole.T)
    else:
        tiles = [slice(first, min(first + TILE, count)) for first in range(0, count, TILE)]
        for place, rows in enumerate(tiles):
            left = load(rows, buffers[:TILE])
            gram[rows, rows] = multiply(left, left.T)
            for columns in tiles[:place]:
                gram[rows, columns] = multiply(left, load(columns, buffers[TILE:]).T)
                gram[columns, rows] = gram[rows, columns].T
    return gram * np.outer(scales, scales)


def norm_of(values: Floats) -> float:
    """Return the Euclidean norm of ``values``, which are overwritten."""
    scale = _normalise(values)
    return scale * float(np.sqrt(values @ values))


def recorded(kept: Doubles) -> bytes:
    """Encode how much of each contribution was clipped away, from 0 (nothing) to :data:`FULL` (all of it)."""
    return np.rint(FULL * (1 - kept)).astype(np.uint8).tobytes()


def _multiply_precisely(left: Floats, right: Floats) -> Doubles:
    """Return ``left @ right`` in float64, without converting either as a whole."""
    total = np.zeros((len(left), right.shape[1]))
    for start in range(0, len(right), PRECISE_BLOCK):
        block = slice(start, start + PRECISE_BLOCK)
        total += left[:, block].astype(np.float64) @ right[block].astype(np.float64)
    return total


def _normalise(values: Floats) -> float:
    """Divide very large or very small values in place, so that float32 can sum their squares. Return the divisor."""
    largest = max(float(values.max(initial=0)), -float(values.min(initial=0)))
    if not largest or 2.0**-30 < largest < 2.0**30:
        return 1.0
    values /= np.float32(largest)
    return largest


def _spared(squares: Doubles, products: Doubles, centre_square: float, sizes: Sizes) -> Doubles:
    """Return what the floor keeps of contributions with these squared norms and products with the centre.

    A member that trains other rows than the majority is about orthogonal to the centre, and a reversed one is not.
    """
    distances = np.sqrt(np.maximum(squares - 2 * products + centre_square, 0))
    norms = np.sqrt(squares * max(centre_square, 0.0))
    cosines = np.divide(products, norms, out=np.zeros(len(norms)), where=norms > 0)
    kept: Doubles = _shortened(distances / sizes.leeway, sizes.floor) * np.interp(cosines, OPPOSED_COSINES, (0, 1))
    return kept


def _unopposed(products: Doubles, leeway: Doubles | float) -> Doubles:
    """Return factors that fade out contributions whose product with the centre is negative and far below the median.

    Distances alone hardly show a reversed contribution, because most of every distance is noise in other directions.
    A small batch makes a product noisier too, so a negative one counts for less by its member's ``leeway``.
    """
    usual = median(products.tolist())
    floor = min(usual - SPREAD * median(np.abs(products - usual).tolist()), 0.0)
    if usual <= floor:
        return np.ones(len(products))
    factors: Doubles = np.clip(1 - 2 * (floor - products / leeway) / (usual - floor), 0, 1)
    return factors


def _shortened(lengths: Doubles, limit: float) -> Doubles:
    factors: Doubles = np.divide(limit, lengths, out=np.ones(len(lengths)), where=lengths > limit)
    factors *= np.minimum(TAPER * factors, 1) ** 2
    return factors
