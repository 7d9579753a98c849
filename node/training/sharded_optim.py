"""The inner optimizer on shards. AdamW works element by element, so only clipping and Muon need the other ranks."""

import math
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import cast

import torch
import torch.distributed as dist

from atoll.node.models.config import InnerConfig
from atoll.node.models.network import Network

from .collectives import Ranks
from .optim import Group, InnerOptimizer, Muon, orthogonalise
from .optim8bit import Int8State
from .sharding import ShardedNetwork


class ShardedOptimizer(InnerOptimizer):
    """Updates this rank's shards as :class:`.optim.InnerOptimizer` updates the whole model."""

    def __init__(self, model: ShardedNetwork, config: InnerConfig, ranks: Ranks, bits: int = 32) -> None:
        spec = config.optimizer_spec
        taken = model.matrices if spec.needs_whole_matrices else {}
        rest = {name: shard for name, shard in model.named.items() if name not in taken and shard.numel()}
        elementwise = SimpleNamespace(named=rest, matrices={}, decayed=model.decayed)
        super().__init__(cast(Network, elementwise), config, bits)
        self.parameters = list(model.named.values())
        if taken and spec.sharded_builder is not None:
            rule = resolve_name(spec.sharded_builder)(model, config, ranks, spec.bits(bits))
            self._groups.append(Group(rule, spec))
        self._model, self._ranks = model, ranks

    def norm(self) -> torch.Tensor:
        """Take this rank's gradients from FSDP2, and return their norm."""
        self._model.take_gradients()
        return super().norm()

    def step(self, progress: float, loss_scale: float = 1.0, norm: float | None = None) -> bool:
        """See :meth:`.optim.InnerOptimizer.step`. ``norm`` is this rank's own, and every rank returns the same."""
        own = float(self.norm()) if norm is None else norm
        return super().step(progress, loss_scale, math.sqrt(self._ranks.add_up(own * own)))


class ShardedMuon(Muon):
    """Muon with sharded momentum, which orthogonalises whole matrices.

    The parameters are taken in groups with one for each rank. An all-to-all exchange assembles each one's direction on
    its rank, and a second exchange returns the orthogonalised rows.
    """

    def __init__(self, model: ShardedNetwork, config: InnerConfig, ranks: Ranks, bits: int = 32) -> None:
        super().__init__([], config)
        self._model, self._ranks = model, ranks
        # Parameters of equal size take equally long.
        self._names = sorted(model.matrices, key=lambda name: model.shapes[name].numel())
        self.parameters = [model.named[name] for name in self._names]
        self._momenta = {
            name: Int8State(shard.shape, shard.device) if bits == 8 and shard.numel() else torch.zeros_like(shard)
            for name, shard in zip(self._names, self.parameters, strict=True)
        }

    def momenta(self) -> list[torch.Tensor | Int8State]:
        return list(self._momenta.values())

    @torch.no_grad()
    def step(self, lr: float) -> None:
        """Update the shards from their ``grad`` with learning rate ``lr``."""
        super().step(lr)  # This applies the weight decay.
        for first in range(0, len(self._names), self._ranks.size):
            self._update_group(self._names[first : first + self._ranks.size], lr)

    def _update_group(self, names: list[str], lr: float) -> None:
        model, size = self._model, self._ranks.size
        mine = names[self._ranks.rank] if self._ranks.rank < len(names) else None
        held = [model.named[name].numel() for name in names] + [0] * (size - len(names))
        assembled = [len(model.rows(mine, rank)) * model.shapes[mine][1] if mine else 0 for rank in range(size)]
        gradients = {name: cast(torch.Tensor, model.named[name].grad) for name in names}
        shards = torch.cat([self._with_momentum(self._momenta[name], gradients[name]).flatten() for name in names])
        whole = shards.new_empty(sum(assembled))
        dist.all_to_all_single(whole, shards, assembled, held)
        if mine is not None:
            for matrix in whole.view(model.shapes[mine]).split(list(model.matrices[mine])):
                rows, columns = matrix.shape
                wide = matrix.mT if rows > columns else matrix
                wide.copy_(orthogonalise(wide[None], self.dtype)[0].mul_(-lr * math.sqrt(max(1.0, rows / columns))))
        dist.all_to_all_single(shards, whole, held, assembled)
        for name, update in zip(names, shards.split(held[: len(names)]), strict=True):
            model.named[name].add_(update.view(model.named[name].shape))
