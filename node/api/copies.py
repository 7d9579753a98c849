"""Keeps a loop's own copies of the parameters, such as float32 master weights, in step with the run."""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping

import torch

from atoll.protocol.base.errors import UsageError

from .tensors import ModuleTensors

Pair = tuple[torch.Tensor, torch.Tensor]
"""A parameter of the model, and a copy of it."""
Pairs = Iterable[Pair] | Mapping[torch.Tensor, torch.Tensor]


class Copies:
    """The copies that a loop has declared, and its callbacks for those that it refreshes by itself."""

    def __init__(self, tensors: ModuleTensors) -> None:
        self._tensors = tensors
        self._sources: list[Callable[[], Pairs]] = []
        self._callbacks: list[Callable[[], object]] = []
        self._is_torn = False
        """Whether a load was interrupted, so that some copies may hold only their distances from the parameters."""

    def add(self, copies: Pairs | Callable[[], Pairs]) -> None:
        """Set copies to the model's weights, and move them with every later load.

        Raises:
            UsageError: ``copies`` does not consist of parameters of the model, each with a copy of its shape.
        """
        pairs = self._checked(copies() if callable(copies) else copies)
        if not pairs and not callable(copies):
            raise UsageError("there are no copies; if the optimizer makes them later, pass a function that lists them")
        self._sources.append(copies if callable(copies) else lambda: pairs)
        for parameter, copy in _separate(pairs):
            copy.detach().copy_(parameter.detach())

    def add_callback(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` now, and after every later load."""
        with torch.no_grad():
            callback()
        self._callbacks.append(callback)

    @contextlib.contextmanager
    def following(self, *, is_reset: bool) -> Iterator[None]:
        """Move each copy as far as the block moves its parameter.

        A master weight thus keeps the updates that are still too small to show in a bfloat16 parameter.

        Args:
            is_reset: Make the copies equal to the parameters instead, because what they hold beyond those is void.
        """
        pairs = _separate(pair for source in self._sources for pair in self._checked(source()))
        is_reset, self._is_torn = is_reset or self._is_torn, True
        for parameter, copy in pairs:
            if is_reset:
                copy.detach().zero_()
            else:
                copy.detach().sub_(parameter.detach().to(copy.device))
        try:
            yield
        finally:
            for parameter, copy in pairs:
                copy.detach().add_(parameter.detach().to(copy.device))
        self._is_torn = False
        with torch.no_grad():
            for callback in self._callbacks:
                callback()

    def _checked(self, given: Pairs) -> list[Pair]:
        if not isinstance(given, Iterable):
            raise UsageError(f"{_EXPECTED}, not as {type(given).__name__}")
        self._tensors.reshard()
        names = {id(self._tensors[name]): name for name in self._tensors.names}
        pairs = []
        for pair in given.items() if isinstance(given, Mapping) else given:
            if not (isinstance(pair, tuple | list) and len(pair) == 2 and all(map(torch.is_tensor, pair))):
                raise UsageError(_EXPECTED)
            parameter, copy = pair
            if (name := names.get(id(parameter))) is None:
                raise UsageError(f"{_EXPECTED}, but the first tensor of a pair does not belong to the model")
            if copy.shape != parameter.shape:
                raise UsageError(f"the copy of {name} has the shape {list(copy.shape)}, not {list(parameter.shape)}")
            if not copy.dtype.to_real().is_floating_point:
                raise UsageError(f"the copy of {name} has the type {copy.dtype}; refresh it in run.on_load instead")
            pairs.append((parameter, copy))
        return pairs


def own_part(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's part of a sharded tensor, or all of any other."""
    tensor = tensor.detach()
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def _separate(pairs: Iterable[Pair]) -> list[Pair]:
    """Return each copy once, and none that is its parameter, as ``float()`` of a float32 parameter is."""

    def address(tensor: torch.Tensor) -> tuple[torch.device, int]:
        return tensor.device, own_part(tensor).data_ptr()

    return list({address(copy): (own, copy) for own, copy in pairs if address(copy) != address(own)}.values())


_EXPECTED = "give the copies as pairs of a parameter and its copy, such as zip(model.parameters(), masters)"
