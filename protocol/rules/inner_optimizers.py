"""The inner optimizers that a manifest can name, each described once.

The manifest, the planner, the memory estimate and the trainer all read this table. A new optimizer needs a new
protocol version, so that a node without it asks for an update. A builder is given by its import path, so only the
trainer loads torch. docs/dev/architecture.md shows how to add an optimizer.
"""

from dataclasses import dataclass
from typing import Literal

from atoll.protocol.base.errors import ManifestError


@dataclass(frozen=True, kw_only=True)
class OptimizerSpec:
    """An optimizer of the weight matrices. The embeddings, norms and head always train with AdamW at ``adamw_lr``."""

    name: str
    """The value of ``inner.optimizer``."""
    title: str
    """The name in a sentence."""
    rate: Literal["lr", "adamw_lr"]
    """The field of ``[inner]`` with its peak learning rate. The defaults of ``lr`` suit updates with a spectral norm of
    1, and those of ``adamw_lr`` suit updates whose elements are about 0.2."""
    momentum: Literal["momentum", "beta1"]
    """The field of ``[inner]`` with the decay of its average of gradients."""
    moments: int
    """The size of its state, in values per parameter."""
    state_bits: tuple[Literal[8, 32], ...] = (32,)
    """The sizes that such a value can have, the usual one first. A node that is short of memory may choose 8."""
    needs_bitsandbytes: bool = False
    """Whether the state in 8 bits needs that library."""
    operations: int = 0
    """The cost of an update, per parameter and unit of the model's width. That of an elementwise one is negligible."""
    builder: str
    """The ``module:name`` of a callable that takes ``(parameters, config, bits)`` and returns an ``UpdateRule``."""
    sharded_builder: str | None = None
    """Only for an update that needs whole matrices: the builder for several GPUs, which takes
    ``(model, config, ranks, bits)``. ``builder`` then gets each parameter with the row counts of its matrices."""

    @property
    def needs_whole_matrices(self) -> bool:
        return self.sharded_builder is not None

    def bits(self, wanted: int) -> Literal[8, 32]:
        """Return the size of a value of the state on a node that asks for ``wanted`` bits."""
        return next((bits for bits in self.state_bits if bits == wanted), self.state_bits[0])


MUON = OptimizerSpec(
    name="muon",
    title="Muon",
    rate="lr",
    momentum="momentum",
    moments=1,
    state_bits=(32, 8),
    operations=25,
    builder="atoll.node.training.optim:Muon",
    sharded_builder="atoll.node.training.sharded_optim:ShardedMuon",
)
ADAMW = OptimizerSpec(
    name="adamw",
    title="AdamW",
    rate="adamw_lr",
    momentum="beta1",
    moments=2,
    state_bits=(32, 8),
    needs_bitsandbytes=True,
    builder="atoll.node.training.optim:build_adamw",
)
INNER_OPTIMIZERS = {
    spec.name: spec
    for spec in (
        MUON,
        ADAMW,
        OptimizerSpec(
            name="adamw8bit",
            title="8-bit AdamW",
            rate="adamw_lr",
            momentum="beta1",
            moments=2,
            state_bits=(8,),
            needs_bitsandbytes=True,
            builder="atoll.node.training.optim:build_adamw",
        ),
    )
}


def inner_optimizer(name: object) -> OptimizerSpec:
    """Return the optimizer that ``inner.optimizer`` names. Raises :class:`ManifestError` for any other value."""
    if isinstance(name, str) and name in INNER_OPTIMIZERS:
        return INNER_OPTIMIZERS[name]
    raise ManifestError(f"inner.optimizer must be one of {', '.join(INNER_OPTIMIZERS)}, found {name!r:.80}")
