"""The model interface: which tensors are averaged, where they start, and how to build and export the model.

To add a family of models, implement :class:`ModelSpec` and select it in :func:`.catalog.spec_of`.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.errors import CheckpointError
from atoll.protocol.base.vectors import copy_into
from atoll.protocol.diloco.initial_weights import TensorSpec, elements, theta0

from .config import AnyModelConfig
from .files import INITIAL_FILE, folder_of

if TYPE_CHECKING:
    import torch

    from .network import Network

Floats = NDArray[np.float32]
ROUTED = r"\.experts\.|\.block_sparse_moe\.(in|out)put_linear\.|\.mlp\.(in|out)put_linear\."
"""Finds the routed experts of a mixture in the names of modules and parameters."""
DEQUANTIZED_AT_ONCE = 1 << 27
"""The most values of 4-bit experts that exist in full precision at a time, unless one expert has more."""


class ModelSpec(ABC):
    """One model. The protocol sees only its trained tensors, concatenated into one flat float32 vector.

    Once :attr:`is_prepared` is true, only :meth:`build` and :meth:`export` import torch.
    """

    config: AnyModelConfig

    @property
    @abstractmethod
    def layers(self) -> Sequence[Sequence[TensorSpec]]:
        """The trained tensors in flat order, grouped by layer. Fragments are cut along these groups."""

    @property
    @abstractmethod
    def embeddings(self) -> Collection[str]:
        """The names of the trained tensors that are indexed by token or position."""

    @property
    @abstractmethod
    def summary(self) -> str:
        """A few words that describe the model to a person."""

    @abstractmethod
    def build(self, flat: torch.Tensor, frozen_dtype: torch.dtype | None = None) -> Network:
        """Return the model in training mode, on the device of ``flat`` and with its trained parameters in ``flat``.

        Args:
            flat: The float32 vector of the trained tensors. It is neither copied nor changed.
            frozen_dtype: The type of frozen weights if the manifest does not choose one. None means float32.
        """

    @abstractmethod
    def export(self, params: Floats, folder: Path, *, merge: bool = False, dtype: str = "float32") -> float:
        """Write the model with these trained weights in the format of transformers, without its tokenizer.

        Args:
            params: The flat vector of the trained tensors.
            folder: An existing folder.
            merge: Whether adapters are merged into the frozen weights instead of being written by themselves.
            dtype: The name of the torch type that the weights are rounded to.

        Returns:
            The size of the rounding error relative to what training has changed in pretrained weights. It is 0 for
            other weights, and NaN if the pretrained ones are not at hand.
        """

    @property
    def vocabulary(self) -> int | None:
        """The number of tokens that the model chooses between, or None if it is not known to be a language model."""
        return None

    @property
    def is_prepared(self) -> bool:
        """Whether the tensors and initial weights are known without importing torch."""
        return True

    @property
    def tensors(self) -> list[TensorSpec]:
        """The trained tensors in flat order."""
        return [tensor for layer in self.layers for tensor in layer]

    @property
    def parameters(self) -> int:
        """The length of the flat vector."""
        return elements(self.tensors)

    @property
    def total_parameters(self) -> int:
        """The number of trained and frozen parameters, which determines the cost of a step."""
        return self.parameters

    @property
    def layer_sizes(self) -> tuple[tuple[int, ...], ...]:
        """The value of the manifest's ``state.layers``."""
        return tuple(tuple(tensor.size for tensor in layer) for layer in self.layers)

    @property
    def embedding_numbers(self) -> tuple[int, ...]:
        """The value of the manifest's ``state.embeddings``."""
        return tuple(i for i, tensor in enumerate(self.tensors) if tensor.name in self.embeddings)

    @property
    def token_tables(self) -> Collection[str]:
        """The names of the trained tensors whose rows train only if the data has their tokens."""
        return self.embeddings

    @property
    def selective(self) -> tuple[tuple[int, ...], ...]:
        """The value of the manifest's ``state.selective``."""
        experts = {tensor.name for tensor in self.tensors if re.search(ROUTED, f".{tensor.name}")}
        kinds = (self._bounds_of(names) for names in (self.token_tables, experts))
        return tuple(bounds for bounds in kinds if bounds)

    def _bounds_of(self, names: Collection[str]) -> tuple[int, ...]:
        """Return the starts and stops of the fewest ranges of the flat vector that hold these tensors."""
        bounds: list[int] = []
        start = 0
        for tensor in self.tensors:
            stop = start + tensor.size
            if tensor.name in names:
                if bounds and bounds[-1] == start:
                    bounds[-1] = stop
                else:
                    bounds += [start, stop]
            start = stop
        return tuple(bounds)

    @property
    def columns(self) -> tuple[int, ...]:
        """The value of the manifest's ``state.columns``. A vector counts as one row."""
        return tuple(tensor.shape[-1] if tensor.shape else 1 for tensor in self.tensors)

    @property
    def buffers(self) -> int:
        """The value of the manifest's ``state.buffers``."""
        return 0

    def tokenizer_folder(self) -> Path | None:
        """Return the folder of the model's tokenizer, or None if the model reads bytes."""
        pin = self.config.pins().get("tokenizer")
        return folder_of(pin) if pin is not None else None

    def initial(self, out: Floats | None = None) -> Floats:
        """Return the flat vector that the run starts from. It has the same bits on every machine.

        Args:
            out: A vector to fill and return. Only one tensor at a time is held beside it.
        """
        from safetensors import SafetensorError, safe_open

        out = np.empty(self.parameters, np.float32) if out is None else out
        pin = self.config.pins().get("initial")
        if pin is None:
            return self._default_initial(out)
        path = folder_of(pin) / INITIAL_FILE
        try:
            with safe_open(path, "numpy") as file:
                names = file.keys()
                self._check_shapes({name: tuple(file.get_slice(name).get_shape()) for name in names})
                for name, tensor in self.unflatten(out).items():
                    copy_into(tensor.reshape(-1), file.get_tensor(name).reshape(-1))
        except (SafetensorError, TypeError) as error:
            raise CheckpointError(f"the run's initial weights cannot be read: {error}") from None
        return out

    def _default_initial(self, out: Floats) -> Floats:
        return theta0(self.config.seed, self.tensors, out)

    def flatten(self, tensors: Mapping[str, NDArray[Any]]) -> Floats:
        """Return named tensors as the flat vector.

        Raises:
            CheckpointError: They are not the model's tensors. The message names the first difference.
        """
        self._check_shapes({name: tensor.shape for name, tensor in tensors.items()})
        return np.concatenate([tensors[tensor.name].ravel() for tensor in self.tensors], dtype=np.float32)

    def _check_shapes(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        expected = {tensor.name: tensor.shape for tensor in self.tensors}
        for name in (*expected, *shapes):
            shape = shapes.get(name)
            if shape != expected.get(name):
                found = f"has shape {list(shape)}" if shape is not None else "is missing"
                wanted = f"shape {list(expected[name])}" if name in expected else "no such tensor"
                raise CheckpointError(
                    f"the weights do not fit the model: {name[:200]} {found}, and the model has {wanted}"
                )

    def unflatten(self, params: Floats) -> dict[str, Floats]:
        """Return the named tensors as views into the flat vector."""
        if params.size != self.parameters:
            raise ValueError(f"expected {self.parameters} parameters for this model, got {params.size}")
        tensors, start = {}, 0
        for tensor in self.tensors:
            tensors[tensor.name] = params[start : start + tensor.size].reshape(tensor.shape)
            start += tensor.size
        return tensors
