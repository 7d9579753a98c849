"""The settings that ``atoll run tune`` may change, and the values that it considers for them."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product

from atoll.organiser.drafts import scaling
from atoll.organiser.planning.formats import DENSE
from atoll.organiser.planning.search import FRAGMENTS, MAX_INNER_STEPS
from atoll.protocol.codecs import DENSITIES, get_codec, has_density
from atoll.protocol.codecs.sparse import KEPT, STRETCH, with_density
from atoll.protocol.rules.manifest import Manifest

from .seats import Seats

LENGTHS = (1 / 12, 1 / 8, 1 / 6, 1 / 4, 1 / 3, 1 / 2, 2 / 3, 1, 1.5, 2, 3, 4, 6, 8, 12)
"""The factors on the length of a round."""
NEGLIGIBLE_EXACT = 0.02
"""The share of a model that may be sent as float32 (``state.exact``) before forecasts for other codecs are wrong."""


@dataclass(frozen=True)
class Choice:
    """Values of the manifest fields with these names."""

    codec: str
    density: int
    inner_steps: int
    overlap: int
    nodes: int
    max_group: int

    @classmethod
    def of(cls, manifest: Manifest) -> Choice:
        rules = manifest.round
        codec = manifest.codec
        density = codec.density if codec.kind.has_density else KEPT
        return cls(codec.name, density, rules.inner_steps, rules.overlap, rules.nodes, rules.max_group)

    @property
    def format(self) -> str:
        return with_density(self.codec, self.density)

    @property
    def seats(self) -> Seats:
        return self.nodes, self.max_group

    def directions_from(self, before: Choice) -> dict[str, int]:
        """Return 1 for each thing that has grown since ``before``, and -1 for each that has shrunk."""
        # The overlap follows the length of a round, up to rounding: 5 of 20 steps and 10 of 40 are the same overlap.
        scaled_overlap = before.overlap * self.inner_steps / before.inner_steps
        overlap_growth = self.overlap - scaled_overlap
        rounding = max(self.inner_steps / before.inner_steps, 1)
        growth = {
            "compression": _rank(self.format) - _rank(before.format),
            "length": self.inner_steps - before.inner_steps,
            "overlap": overlap_growth if abs(overlap_growth) > rounding else 0,
            "seats": self.max_group - before.max_group,
        }
        return {name: 1 if value > 0 else -1 for name, value in growth.items() if value}

    def values(self, manifest: Manifest) -> dict[str, int | float | str]:
        """Return the settings of ``atoll run set`` that give a run these values, by key."""
        rules = manifest.round
        now = Choice.of(manifest)
        values: dict[str, int | float | str] = {}
        if self.codec != now.codec:
            values["codec.name"] = self.codec
        if has_density(self.codec) and self.format != now.format:
            values["codec.density"] = self.density
        if self.inner_steps != now.inner_steps:
            values["round.inner_steps"] = self.inner_steps
            if rules.by == "time":
                values["round.every"] = round(rules.every * self.inner_steps / now.inner_steps, 1)
        if self.overlap != now.overlap:
            values["round.overlap"] = self.overlap
        if self.seats != now.seats:  # Unless they are given, the seats would follow the nodes.
            values["round.max_group"] = self.max_group
        if self.nodes != now.nodes:
            # The default quorum would rise too, and then stop the run when the crowd has left.
            values |= {"round.nodes": self.nodes, "round.quorum": rules.quorum}
        return values


def choices(manifest: Manifest, seating: Sequence[Seats], total_steps: float) -> Iterator[Choice]:
    """Yield the choices for a run with these seats, and so many inner steps in all."""
    for (codec, density), (nodes, seats) in product(_codecs(manifest), seating):
        for steps in _lengths(manifest, nodes, total_steps):
            for overlap in _overlaps(manifest, steps):
                yield Choice(codec, density, inner_steps=steps, overlap=overlap, nodes=nodes, max_group=seats)


def _rank(name: str) -> int:
    """Return a number that is higher for a format that compresses more."""
    return -get_codec(name).encoded_size(STRETCH)


def _codecs(manifest: Manifest) -> list[tuple[str, int]]:
    """Return pairs of a codec and its density, beginning with the current one."""
    now = Choice.of(manifest)
    codecs = [(now.codec, now.density), *((name, KEPT) for name in DENSE)]
    state = manifest.state
    # A codec would erase buffers that are not exact, and gains less than forecast if much is sent as float32 anyway.
    if (state.buffers and not state.exact) or state.exact > NEGLIGIBLE_EXACT * state.parameters:
        return codecs[:1]
    codecs += [("sparse", density) for density in DENSITIES]
    return list(dict.fromkeys(codecs))


def _lengths(manifest: Manifest, nodes: int, steps: float) -> list[int]:
    """Return the inner steps of a round, within the limits that a new run would have."""
    rules = manifest.round
    if nodes:  # A larger batch of all nodes trains the same tokens in fewer steps.
        steps *= rules.nodes / nodes
    rounds = scaling.usual_rounds(is_tuned=not scaling.is_pretraining(manifest.model))
    shortest = max(scaling.inner_steps(steps, rounds), rules.fragments)
    lengths = {round(rules.inner_steps * factor) for factor in LENGTHS}
    return sorted({rules.inner_steps, *(length for length in lengths if shortest <= length <= MAX_INNER_STEPS)})


def _overlaps(manifest: Manifest, steps: int) -> list[int]:
    """Return overlaps for rounds of ``steps``: the present share, and larger ones that keep one round in flight."""
    rules = manifest.round
    max_overlap = steps // rules.fragments
    if rules.overlap == rules.inner_steps // rules.fragments:
        return [max_overlap]
    if not rules.overlap and manifest.is_elastic and not scaling.is_pretraining(manifest.model):
        return [0]  # Such a fine-tuning run waits on purpose: its data is the limit.
    same_share = rules.overlap * steps // rules.inner_steps
    candidates = (steps // FRAGMENTS, steps // 2, max_overlap)
    larger = [overlap for overlap in candidates if same_share < overlap <= max_overlap]
    return sorted({same_share, *larger})
