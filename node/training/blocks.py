"""Activation checkpointing and compilation, applied to each transformer block of any model."""

import contextlib
import functools
import warnings
from collections.abc import Callable, Collection, Iterator
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from atoll.node.models.loss import computing_losses_with

from .passes.compiled_code import CompiledCode, caching_custom_functions

Forward = Callable[..., Any]
VARIANTS = 32
"""The most times that a block is compiled: for each shape, with and without a mask, and for each kind of layer."""


def blocks_of(model: nn.Module) -> list[nn.Module]:
    """Return the model's repeated blocks, which are the list of modules with the most parameters."""
    lists = [module for module in model.modules() if isinstance(module, nn.ModuleList)]
    return list(max(lists, key=lambda some: sum(p.numel() for p in some.parameters()), default=[]))


class Blocks:
    """Switches checkpointing and compilation on and off.

    Only each block's ``forward`` is replaced, so parameter names stay, and hooks such as FSDP's run outside it.
    """

    def __init__(self, model: nn.Module) -> None:
        self._blocks = blocks_of(model)
        self._plain: list[Forward] = [block.forward for block in self._blocks]
        self._code: CompiledCode | None = None
        self.is_checkpointed = False

    @property
    def is_compiled(self) -> bool:
        return self._code is not None

    @property
    def misses(self) -> int:
        """How often a block or the loss has run eagerly although the model is compiled."""
        return 0 if self._code is None else self._code.misses

    def checkpoint(self) -> bool:
        """Recompute each block's activations in the backward pass from now on. Return False if nothing changes."""
        if self.is_checkpointed or not self._blocks:
            return False
        self.is_checkpointed = True
        self._install()
        return True

    def compile(self) -> None:
        """Run with code that the passes within :meth:`compiling` generate."""
        if not self._blocks:
            raise RuntimeError("the model has no repeated blocks")
        self._use(CompiledCode())

    def _use(self, code: CompiledCode | None) -> None:
        self._code = code
        self._install()

    def discard_compiled(self) -> None:
        """Run eagerly from now on."""
        self._use(None)

    @contextlib.contextmanager
    def compiling(self, varying: Collection[int] = ()) -> Iterator[None]:
        """Compile what a pass lacks, for any value of the dimensions whose size is in ``varying``."""
        code = self._code
        assert code is not None
        limit = torch.compiler.config.patch(recompile_limit=VARIANTS)  # type: ignore[attr-defined]
        code.varying = varying
        try:
            # The compiler warns about its own internals.
            with (
                warnings.catch_warnings(action="ignore"),
                limit,
                caching_custom_functions(),
                computing_losses_with(code.token_losses),
            ):
                yield
        finally:
            code.varying = ()

    @contextlib.contextmanager
    def without_compiling(self) -> Iterator[None]:
        """Use the compiled code, and run any other shape eagerly. Compiling it would look like a hang."""
        if self._code is None:
            yield
            return
        with (
            torch.compiler.set_stance("eager_on_recompile"),
            self._code.watching_guards(),
            computing_losses_with(self._code.token_losses),
        ):
            yield

    @contextlib.contextmanager
    def eagerly(self) -> Iterator[None]:
        """Run the blocks without compiled code, for passes whose shapes it is not meant for."""
        code = self._code
        self._use(None)
        try:
            yield
        finally:
            self._use(code)

    def _install(self) -> None:
        for block, plain in zip(self._blocks, self._plain, strict=True):
            forward = plain if self._code is None else functools.partial(self._code.block, plain)
            block.forward = functools.partial(_checkpointed, forward) if self.is_checkpointed else forward


def reason_of(error: Exception) -> str:
    """Return the line of a compiler's long message that says what has happened."""
    lines = [line for line in str(error).splitlines() if line.strip() and not line.endswith("raised:")]
    return lines[0][:300] if lines else type(error).__name__


def _checkpointed(forward: Forward, *args: Any, **kwargs: Any) -> Any:
    if not torch.is_grad_enabled():
        return forward(*args, **kwargs)
    return checkpoint(functools.partial(forward, **kwargs), *args, use_reentrant=False)
