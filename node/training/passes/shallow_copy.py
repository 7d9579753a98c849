"""Compiles a model's first blocks and its loss, in the process that :mod:`.compiler_process` starts.

Blocks of one kind share their code, so this leaves all that the whole model needs in torch's cache. The
embedding and the head are not compiled, and take 2.5 GB in a model of 8B, so the copy has only a few tokens.
"""

import sys

import msgspec
import numpy as np
import torch
import torch.nn.functional as F

from atoll.node.models.catalog import shallow_spec
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.models.loss import computing_losses_with
from atoll.node.models.network import Network
from atoll.node.models.spec import SHALLOW_VOCABULARY, ModelSpec
from atoll.protocol.base.child_process import answer

from ..fitting import cap_allocator
from ..learner import Learner
from .agreement import Outcome
from .compiler_process import Order
from .compiling import CompileTrial
from .trial_passes import TrialPass, random_weights


class _ShallowLearner(Learner):
    """Makes the trial passes of an order. It has no optimizer, whose state would only take memory."""

    def __init__(self, order: Order) -> None:
        model = read_model_table(order.model)
        self._order = order
        self._shallow = shallow_spec(model, order.depth)
        weights = np.zeros(self._shallow.parameters, np.float32)
        text = np.zeros(2 * model.context, np.uint8)
        super().__init__(model, InnerConfig(), 1, 1, text, weights, device=torch.device(order.device), fit=order.fit)

    def _build(self, spec: ModelSpec, apart: bool) -> Network:
        self._vocabulary = spec.vocabulary or 1
        self._spec = self._shallow
        network = super()._build(self._shallow, apart)
        if network.logits_at_once is not None:  # A chunk has as many tokens as in the trainer.
            network.logits_at_once = max(network.logits_at_once // self._vocabulary, 1) * SHALLOW_VOCABULARY
        return network

    def try_pass(self, trial: TrialPass, *, is_sampled: bool = False) -> Outcome:
        with computing_losses_with(self._losses_of_all_tokens):
            return super().try_pass(trial, is_sampled=is_sampled)

    def _losses_of_all_tokens(self, logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Give the compiled loss as many logits for each token as it gets in the trainer."""
        code = self.blocks.code
        assert code is not None
        # Targets are copied only if they must be, because the code depends on the offset of a chunk's view.
        if self._vocabulary < SHALLOW_VOCABULARY:
            targets = targets.clamp(max=self._vocabulary - 1)
        return code.token_losses(F.pad(logits, (0, self._vocabulary - SHALLOW_VOCABULARY)), targets)

    def _start_optimizer(self) -> None:
        pass

    def _forget(self) -> None:
        self._module.zero_grad()

    def trial_passes(self) -> list[TrialPass]:
        return [TrialPass(*sizes) for sizes in self._order.passes]


def fill_cache(order: Order) -> str:
    """Return why the model cannot be compiled, or an empty string."""
    device = torch.device(order.device)
    if device.type == "cuda":
        torch.cuda.set_device(device)
    torch.set_num_threads(order.threads)
    cap_allocator(device, order.fit.capacity)
    learner = _ShallowLearner(order)
    with random_weights(learner.model.named.values()):
        return CompileTrial(learner).compile_now(is_compared=False)


if __name__ == "__main__":
    sys.exit(answer(lambda: fill_cache(msgspec.json.decode(sys.argv[1], type=Order))))
