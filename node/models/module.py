"""The :class:`.spec.ModelSpec` of a user's own ``torch.nn.Module``, of which atoll knows only the tensors."""

import math
from collections.abc import Collection, Sequence
from functools import cached_property
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec

from atoll.protocol.base.errors import ConfigError
from atoll.protocol.codecs.sparse import KEPT, STRETCH
from atoll.protocol.diloco.initial_weights import TensorSpec
from atoll.protocol.rules.tables.state_section import MAX_TENSORS

from .files import MAX_SETTINGS, Pin, listing, obtain, stored
from .layer_files import SINGLE_WEIGHTS
from .module_config import ModuleConfig, needs_script
from .spec import Floats, ModelSpec

if TYPE_CHECKING:
    import torch

    from .network import Network

INVENTORY_FILE = "config.json"
GAP = TensorSpec(".gap", (STRETCH,), "zeros")
"""Zeros before spaced buffers, so that no stretch of the sparse codec holds both parameters and buffers."""

SMALL = STRETCH
"""A parameter with fewer values is *small*: a codec would mostly round it by the scale of its neighbours."""
EXACT_DIVISOR = 128
EXACT_ANYWAY = 1 << 15
"""Small parameters are sent exactly up to 1/128 of the trained values, or up to this many if that is more."""

SAMPLED = 64
"""The number of values in a fingerprint."""

Shapes = Annotated[
    dict[str, tuple[Annotated[int, msgspec.Meta(ge=0, le=2**40)], ...]], msgspec.Meta(max_length=MAX_TENSORS)
]
"""Tensor shapes by name, in the module's order."""


class Fingerprint(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """The shape of a tensor and some of its values, as little-endian float32."""

    shape: Annotated[tuple[int, ...], msgspec.Meta(max_length=64)]
    values: Annotated[bytes, msgspec.Meta(min_length=4 * SAMPLED, max_length=4 * SAMPLED)]


class Computation(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What a module computes, as far as the shapes of its tensors do not show it."""

    activations: tuple[str, ...] = ()
    """The activation functions that it and its submodules without parameters apply, once for each use, sorted."""
    has_product: bool = False
    """Whether its code multiplies, so that they may be parts of a formula such as ``x * sigmoid(x)``."""
    settings: dict[str, tuple[float, ...]] = {}
    """Attributes such as the number of heads or the stride."""


class Inventory(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The tensors of a module. The flat vector holds ``parameters`` followed by ``buffers``."""

    parameters: Shapes
    """The parameters that the outer optimizer updates."""
    buffers: Shapes
    """The tensors that take the plain mean, which are mostly floating-point buffers."""
    frozen: Shapes
    """The other tensors of the state dict."""
    aliases: dict[str, str]
    """For each further name of a tied tensor, the name under which it is listed above."""
    embeddings: tuple[str, ...]
    """The parameters that are embedding tables."""
    is_complete: bool = True
    """Whether ``frozen`` lists all the other tensors. It does not if peers load frozen weights by themselves."""
    local: tuple[str, ...] = ()
    """The tensors that stay on each peer. They are in no other list."""
    marked: tuple[str, ...] = ()
    """The tensors that the organiser has marked as trained or averaged, whether or not they require gradients."""
    fingerprints: dict[str, Fingerprint] = {}
    """For each frozen parameter that peers load by themselves, what it has to look like."""
    computations: dict[str, Computation] = {}
    """What the organiser's modules compute, by their paths. Runs of earlier releases have none."""

    @property
    def averaged(self) -> Shapes:
        """The tensors of the flat vector, in order."""
        return self.parameters | self.buffers

    def with_small_last(self) -> tuple[Inventory, int]:
        """Return the inventory with its small parameters next to the buffers, and ``state.exact``, the size of both.

        A model that consists of thousands of small tensors has only the smallest moved, so that it is still compressed.
        """
        sizes = {name: math.prod(shape) for name, shape in self.parameters.items()}
        room = max(sum(sizes.values()) // EXACT_DIVISOR, EXACT_ANYWAY)
        small: set[str] = set()
        exact = 0
        for name, size in sorted(sizes.items(), key=lambda item: item[1]):
            if size >= SMALL or exact + size > room:
                break
            small.add(name)
            exact += size
        ordered = {name: self.parameters[name] for name in sorted(sizes, key=small.__contains__)}
        return msgspec.structs.replace(self, parameters=ordered), exact + sum(map(math.prod, self.buffers.values()))

    def sparse_spacing(self, density: int = KEPT) -> int | None:
        """Return the ``buffer_spacing`` for the sparse codec, or None if there are no buffers or too many.

        Only a run without ``state.exact`` needs it. Buffers have no error feedback, so next to parameters they would
        never be among the largest values. With the full spacing, the codec keeps every one. Less is used if the vector
        would grow by more than half.
        """
        trained, buffers = (sum(map(math.prod, shapes.values())) for shapes in (self.parameters, self.buffers))
        spacing = min(max(trained // 2, 1 << 18) // buffers, STRETCH // density) if buffers else 0
        return spacing if spacing > 1 else None

    def check(self, own: Inventory) -> None:
        """Raise :class:`ConfigError`, naming the first differing tensor, unless ``own`` fits this run's inventory."""
        listed = (*self.parameters, *own.parameters, *self.buffers, *self.frozen, *own.buffers, *self.aliases)
        local, marked = set(self.local), set(self.marked)
        for name in (*listed, *own.frozen, *own.aliases) if self.is_complete else listed:
            wanted, found = self._describe(name, name in marked), own._describe(name, name in marked)
            if wanted != found and name not in local:
                raise ConfigError(
                    f"the model differs from the run's: {name[:200]} is {found} here and {wanted} in the run; build "
                    "the model as the organiser's script does"
                )

    def _describe(self, name: str, is_marked: bool) -> str:
        if name in self.aliases:
            return f"tied to {self.aliases[name][:200]}"
        if name in self.parameters and not is_marked:
            return f"a trained parameter of shape {list(self.parameters[name])}"
        # Whether a buffer is averaged depends on its initial values, so only the run's inventory decides that.
        shape = self.parameters.get(name, self.buffers.get(name, self.frozen.get(name)))
        kind = "a tensor" if is_marked else "a buffer or frozen parameter"
        return "missing" if shape is None else f"{kind} of shape {list(shape)}"


def is_variance(name: str) -> bool:
    """Return whether a buffer is the running variance of a normalisation layer, which must not be negative."""
    return name.rpartition(".")[2] == "running_var"


class ModuleSpec(ModelSpec):
    """A user's module. It can be averaged, stored and exported, but not built."""

    config: ModuleConfig

    def __init__(self, config: ModuleConfig) -> None:
        self.config = config

    @cached_property
    def inventory(self) -> Inventory:
        """The pinned list of tensors. Raises :class:`ConfigError` if it is invalid."""
        with _only_file(self.config.pins()["config"]).open("rb") as file:
            try:
                found = msgspec.json.decode(file.read(MAX_SETTINGS), type=Inventory)
            except msgspec.DecodeError as error:
                raise ConfigError(f"the run's list of tensors is invalid: {error}") from None
        if not found.parameters or not all(map(math.prod, found.averaged.values())):
            raise ConfigError("the run's list of tensors is invalid: it has no parameters, or an empty one")
        return found

    @cached_property
    def layers(self) -> Sequence[Sequence[TensorSpec]]:
        spacing = self.config.buffer_spacing
        tensors = [TensorSpec(name, shape, "zeros") for name, shape in self.inventory.parameters.items()]
        tensors += [GAP] if spacing else []
        for name, shape in self.inventory.buffers.items():
            tensors.append(TensorSpec(name, (*shape, spacing) if spacing else shape, "zeros"))
        return [list(layer) for _, layer in groupby(tensors, lambda tensor: _layer_of(tensor.name))]

    @property
    def embeddings(self) -> Collection[str]:
        """The embedding tables and the buffers, which radial merging leaves to the plain mean."""
        return {*self.inventory.embeddings, *self.inventory.buffers, GAP.name}

    @property
    def token_tables(self) -> Collection[str]:
        """The embedding tables, and the output layer, which is the last tensor with the shape of the longest."""
        shapes = self.inventory.parameters
        tables = {name for name in self.inventory.embeddings if name in shapes}
        longest = max((shapes[name] for name in tables), default=None)
        alike = [name for name, shape in shapes.items() if shape == longest]
        return tables.union(alike[-1:])

    @property
    def embedding_numbers(self) -> tuple[int, ...]:
        names = self.embeddings
        return tuple(number for number, tensor in enumerate(self.tensors) if tensor.name in names)

    @property
    def columns(self) -> tuple[int, ...]:
        """A convolution kernel has one row per output channel. A buffer is one row, which is sent whole."""
        buffers = self.inventory.buffers
        return tuple(
            tensor.size if len(tensor.shape) < 2 or tensor.name in buffers else tensor.size // tensor.shape[0]
            for tensor in self.tensors
        )

    @property
    def buffers(self) -> int:
        return self.parameters - sum(map(math.prod, self.inventory.parameters.values()))

    @property
    def places(self) -> tuple[slice, slice]:
        """Where the values of the parameters and of the buffers are in the flat vector."""
        trained, spacing = self.parameters - self.buffers, self.config.buffer_spacing
        return slice(0, trained), slice(trained + GAP.size if spacing else trained, self.parameters, spacing)

    @property
    def total_parameters(self) -> int:
        return self.parameters + sum(map(math.prod, self.inventory.frozen.values()))

    @property
    def summary(self) -> str:
        return f"the organiser's own PyTorch module {self.config.name}"

    def frozen_file(self) -> Path | None:
        """Return the safetensors file with the frozen tensors, or None if the run does not share any."""
        pin = self.config.pins().get("weights")
        return _only_file(pin) if pin is not None else None

    def build(self, flat: torch.Tensor, frozen_dtype: torch.dtype | None = None) -> Network:
        raise needs_script(self.config.model_dump())

    def export(self, params: Floats, folder: Path, *, merge: bool = False, dtype: str = "float32") -> float:
        """Write the module's state dict as safetensors, with the averaged tensors in ``dtype``."""
        from safetensors.torch import save_file

        save_file(self.state_dict(params, dtype), folder / SINGLE_WEIGHTS, {"format": "pt"})
        return 0.0

    def state_dict(self, params: Floats, dtype: str = "float32") -> dict[str, torch.Tensor]:
        """Return the tensors that the run holds, with the averaged ones in ``dtype``."""
        import torch

        frozen = self.frozen_file()
        tensors = read_frozen(frozen, self.inventory) if frozen is not None else {}
        stored_tensors = self.unflatten(params)
        for name, shape in self.inventory.averaged.items():
            values = stored_tensors[name] if stored_tensors[name].shape == shape else stored_tensors[name][..., 0]
            tensor = torch.tensor(values, dtype=getattr(torch, dtype))
            tensors[name] = tensor.clamp_(min=0) if is_variance(name) else tensor
        tensors |= {alias: tensors[name].clone() for alias, name in self.inventory.aliases.items() if name in tensors}
        return tensors


def read_frozen(path: Path, inventory: Inventory) -> dict[str, torch.Tensor]:
    """Return the frozen tensors in ``path``. Raises :class:`ConfigError` unless they are those of ``inventory``."""
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    try:
        tensors = load_file(path)
    except SafetensorError as error:
        raise ConfigError(f"the run's frozen weights cannot be read: {error}") from None
    if {name: tuple(tensor.shape) for name, tensor in tensors.items()} != inventory.frozen:
        raise ConfigError("the run's frozen weights do not match its list of tensors; create the run again")
    return tensors


def _only_file(pin: Pin) -> Path:
    obtain(pin)
    files = listing(pin)
    if len(files) != 1:
        raise ConfigError(f"the model's {pin.part} should be one file, but the run lists {len(files)}")
    return stored(files[0].sha256)


def _layer_of(name: str) -> list[str]:
    """Return the path of a tensor's layer: up to the first index in its name, or else its module."""
    parts = name.split(".")[:-1]
    return next((parts[: at + 1] for at, part in enumerate(parts) if part.isdigit()), parts)
