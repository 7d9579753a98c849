"""RMSNorm (arXiv:1910.07467) for the built-in model.

On a CPU, torch composes it of a dozen passes over the tensor, which slows a small model noticeably. LayerNorm has
a fused kernel there, and its backward pass differs by one term.
"""

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

EPSILON = 1e-5


class RMSNorm(nn.Module):
    def __init__(self, gain: nn.Parameter) -> None:
        super().__init__()
        self.gain = gain

    def forward(self, x: Tensor) -> Tensor:
        if x.is_cpu and x.dtype is torch.float32 and not torch.compiler.is_compiling():
            return _CpuRMSNorm.apply(x, self.gain.float())
        return self.with_torch(x)

    def with_torch(self, x: Tensor) -> Tensor:
        """Compute the norm with torch's own function, which ``torch.compile`` and ``torch.vmap`` can transform."""
        # The kernel sums in float32 anyway. Autocast would widen a 16-bit input, and keep that for the backward pass.
        with torch.autocast("cuda", enabled=False):
            return F.rms_norm(x, self.gain.shape, self.gain.to(x.dtype), EPSILON)


class _CpuRMSNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, gain: Tensor) -> Tensor:
        mean_square = torch.linalg.vector_norm(x, dim=-1, keepdim=True).square_().div_(len(gain))
        scale = mean_square.add_(EPSILON).rsqrt_().contiguous()
        ctx.save_for_backward(x, gain, scale)
        return (x * scale).mul_(gain)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor]:
        x, gain, scale = ctx.saved_tensors
        gradient = gradient.contiguous()
        mean = torch.zeros_like(scale)
        wanted = [True, True, False]
        of_x, of_gain, _ = torch.ops.aten.native_layer_norm_backward(
            gradient, x, gain.shape, mean, scale, gain, None, wanted
        )
        # LayerNorm centres its input, so its kernel has also centred the gradient. This adds that mean back.
        with torch.autocast("cpu", enabled=False):
            centre = (gradient @ gain)[..., None] * scale / len(gain)
        return of_x.add_(centre), of_gain
