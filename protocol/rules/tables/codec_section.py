"""The ``[codec]`` table of a manifest."""

from typing import Annotated, Self

from pydantic import Field, model_validator

from atoll.protocol.base.errors import VersionError
from atoll.protocol.codecs import CODECS, DENSITIES, Codec, CodecName
from atoll.protocol.codecs.sparse import KEPT, STRETCH, with_density
from atoll.protocol.rules.field_marks import BelongsTo

from .values import Section


def _choices() -> str:
    """Return the codecs as a phrase for the reference."""
    *others, last = (f'"{name}" ({codec.summary})' if codec.summary else f'"{name}"' for name, codec in CODECS.items())
    return f"{', '.join(others)} or {last}"


class CodecSection(Section):
    """The ``[codec]`` table: how pseudo-gradients are compressed."""

    name: CodecName = Field(description=_choices())
    version: Annotated[int, BelongsTo("codec.name")] = Field(
        default=1,
        ge=1,
        le=2**16,
        description='version of the codec\'s wire format, including averages: 2 for "sparse", 1 for the others',
    )
    density: Annotated[int, BelongsTo("codec.name")] = Field(
        default=KEPT,
        description='values of every 4096 that "sparse" sends: 64, 128 or 256. New runs get 256, which learns best',
    )
    rank: Annotated[int, BelongsTo("codec.name")] = Field(
        default=0, ge=0, description='rank of the "lowrank" factors; 0 with other codecs'
    )
    window: Annotated[int, BelongsTo("codec.name")] = Field(
        default=0,
        ge=0,
        le=10**6,
        description="outer steps per fragment between rank estimates, which are capped at rank; 0 disables them",
    )
    kept: Annotated[float, BelongsTo("codec.name")] = Field(
        default=0.0, ge=0, lt=1, description="fraction of the outer momentum's energy that the estimated rank must keep"
    )
    error_feedback: float = Field(
        ge=0, le=1, description="fraction of the compression error carried to the next round; 0 disables it"
    )

    @property
    def kind(self) -> Codec:
        """The codec that ``name`` selects, for its properties. To encode or to count bytes, use :attr:`format`."""
        return CODECS[self.name]

    @property
    def format(self) -> str:
        """The name under which ``get_codec`` finds the run's codec. Unlike ``name``, it includes the density."""
        return with_density(self.name, self.density)

    @model_validator(mode="after")
    def _known_version(self) -> Self:
        known = self.kind.version
        if self.version != known:
            advice = "update atoll to take part" if self.version > known else "an older atoll is needed to take part"
            raise VersionError(
                f'codec.version = {self.version} with codec.name = "{self.name}", of which this atoll reads and writes '
                f"version {known} (in a manifest without codec.version it is 1); {advice}, and in a manifest of your "
                f"own set codec.version to {known}"
            )
        return self

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        problems = []
        if self.density not in DENSITIES:
            problems.append(f"density = {self.density} is not supported; set it to 64, 128 or 256")
        elif self.density != KEPT and not self.kind.has_density:
            problems.append(
                f'density = {self.density} with name = "{self.name}" does nothing; leave it out, or set name to '
                '"sparse"'
            )
        if (self.kind.is_sparse or self.kind.has_factors) and self.error_feedback == 0:
            if self.kind.is_sparse:
                values_per_kept = STRETCH // max(self.density, 1)
                lost = f"{values_per_kept - 1} of {values_per_kept} values"
                usual = "0.95"
            else:
                lost = "all but a few directions of each matrix"
                usual = "1"
            problems.append(
                f'name = "{self.name}" with error_feedback = 0 would discard {lost}; set error_feedback to {usual}, '
                "or use another codec"
            )
        if self.kind.has_factors and self.rank == 0:
            problems.append(f'name = "{self.name}" needs a rank; set rank to 1 or more')
        if self.window and not self.kind.has_factors:
            problems.append(
                f'window = {self.window} with name = "{self.name}", which has no rank to estimate; leave it out, or '
                'set name to "lowrank"'
            )
        if self.window and not self.kept:
            problems.append(f"window = {self.window} needs kept, a fraction between 0 and 1; set kept to 0.9")
        if self.kept and not self.window:
            problems.append(f"kept = {self.kept} without window does nothing; leave it out, or set window to 10")
        if not self.kind.has_factors and self.rank:
            problems.append(
                f'rank = {self.rank} with name = "{self.name}" does nothing; leave it out, or set name to "lowrank"'
            )
        if problems:
            raise ValueError("; ".join(problems))
        return self
