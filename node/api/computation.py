"""Describes what a user's model computes beyond the shapes of its tensors, and compares that with the run's record.

The model is never called: :func:`atoll.create_run` has no inputs, and outputs would depend on the device and the
precision. The description comes from the types and attributes of the modules, and from the bytecode of their
``forward`` methods. It is incomplete, since a fused kernel hides its activation. So only a *contradiction* counts: each
side has an activation that the other lacks in the same module, or both have a setting, with different values.
"""

import dis
import functools
import inspect
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from torch import nn

from atoll.node.models.module import Computation
from atoll.protocol.base.errors import ConfigError
from atoll.protocol.base.printable import printable

from .tensors import ModuleTensors

ACTIVATIONS = (
    *("relu", "relu6", "leaky_relu", "rrelu", "elu", "selu", "celu", "gelu", "silu", "mish", "glu", "softplus"),
    *("tanh", "hardtanh", "softsign", "sigmoid", "hardsigmoid", "logsigmoid", "hardswish"),
)
IDENTITY = "identity"
"""What ``nn.Identity`` applies. It contradicts only an activation in its own place."""
FORMULAS = {
    "silu": {"sigmoid"},
    "gelu": {"tanh", "sigmoid"},
    "glu": {"sigmoid"},
    "mish": {"tanh", "softplus"},
    "hardswish": {"relu6", "hardsigmoid", "hardtanh"},
}
"""The activations that are often written out as a product, with the activations in those formulas."""
SPELLINGS = {"logsigmoid": {"softplus", "sigmoid"}}
"""The same without a product. Losses have ``-softplus(-x)`` or ``sigmoid(x).log()``."""
HEADS = ("num_heads", "n_heads", "n_head", "nhead", "num_attention_heads")
SETTINGS = (*HEADS, "lora_alpha")
TORCH_SETTINGS = ("kernel_size", "stride", "dilation", "num_groups", "negative_slope", "norm_first")
"""The settings of the layers in ``torch.nn``. In other modules, these names may mean something else."""
LIBRARIES = ("torch", "transformers")
"""The packages whose code is not read, because it changes with their versions. Their attributes say enough."""
ENTRY_POINTS = ("forward", "training_step")

_BY_SPELLING = {name.replace("_", ""): name for name in ACTIVATIONS} | {"swish": "silu"}
_ENDS_OF_BRANCHES = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS")
_UNKNOWN = sentinel("_UNKNOWN")


def describe(tensors: ModuleTensors) -> dict[str, Computation]:
    """Return what the modules compute, by their paths. Those of which nothing is known are left out."""
    found: dict[str, Computation] = {}
    from_below: dict[str, _Uses] = {}
    has_all_heads = not tensors.may_divide_heads
    for path, module in reversed(tensors.modules.items()):  # Children come before their parents.
        uses = _uses_of(module)
        uses.add(from_below.get(path, _Uses()))
        # It must not matter whether a layer calls `F.relu` or has an `nn.ReLU`.
        if next(module.parameters(), None) is None:
            from_below.setdefault(path.rpartition(".")[0], _Uses()).add(uses)
        activations = (IDENTITY,) if isinstance(module, nn.Identity) else tuple(sorted(uses.activations))
        settings = _settings_of(module, has_all_heads=has_all_heads)
        if activations or settings:
            found[path] = Computation(activations, uses.has_product, settings)
    return found


def check_computation(tensors: ModuleTensors, recorded: Mapping[str, Computation]) -> None:
    """Raise :class:`ConfigError`, naming the innermost module that differs, if the model contradicts the record."""
    for path, own in describe(tensors).items():
        if path in recorded and (difference := _difference(own, recorded[path])):
            place = f"{path[:200] or 'the model'} ({type(tensors.modules[path]).__name__})"
            raise ConfigError(
                f"the model computes something else than the run's: {place} {printable(difference[:400])} in the run. "
                "Build it as the organiser's script does, or pass differs_on_purpose=True to atoll.join() or to the "
                "callback"
            )


def _difference(own: Computation, wanted: Computation) -> str:
    """Return how two descriptions of a module contradict each other, or an empty string."""
    only_own, only_wanted = _only_in(own, wanted), _only_in(wanted, own)
    if only_own and only_wanted:
        return f"applies {' and '.join(only_own)} here, but {' and '.join(only_wanted)}"
    for name, values in own.settings.items():
        if wanted.settings.get(name, values) != values:
            return f"has {name}={_spelled(values)} here, but {_spelled(wanted.settings[name])}"
    return ""


def _only_in(one: Computation, other: Computation) -> list[str]:
    """Return the activations that ``one`` applies more often than ``other``, which may have written them out."""
    surplus = Counter(one.activations) - Counter(other.activations)
    parts = set(Counter(other.activations) - Counter(one.activations))
    formulas = FORMULAS | SPELLINGS if other.has_product else SPELLINGS
    return [name for name in surplus if parts.isdisjoint(formulas.get(name, ()))]


def _spelled(values: tuple[float, ...]) -> str:
    return "x".join(f"{value:g}" for value in values)


def _settings_of(module: nn.Module, *, has_all_heads: bool) -> dict[str, tuple[float, ...]]:
    layer = next(owner for owner in type(module).__mro__ if "forward" in vars(owner))  # FSDP2 makes a subclass.
    is_torch_layer = layer.__module__.startswith("torch.nn.")
    settings = {}
    for name in (*SETTINGS, *TORCH_SETTINGS) if is_torch_layer else SETTINGS:
        value = vars(module).get(name)
        if isinstance(value, dict):  # peft has a value for each adapter, and trainers add adapters.
            value = next(iter(value.values()), None)
        values: list[Any] = list(value) if isinstance(value, tuple | list) else [value]
        is_numeric = all(isinstance(number, int | float) and abs(number) < 1e30 for number in values)
        if values and is_numeric and (has_all_heads or name not in HEADS):
            is_uniform = len(set(values)) == 1  # A stride of 2 is one of (2, 2).
            settings[name] = tuple(map(float, values[:1] if is_uniform else values))
    return settings


@dataclass
class _Uses:
    """The activations that were found in some code, and whether it multiplies."""

    activations: list[str] = field(default_factory=list)
    has_product: bool = False

    def add(self, other: _Uses) -> None:
        self.activations += other.activations
        self.has_product |= other.has_product and bool(other.activations)


class _Reference(NamedTuple):
    """Something that code names, such as ``F.relu``, or an operator."""

    parent: object
    """The object before the last dot."""
    name: str
    value: object
    """It is unknown for an attribute of a local variable, as in ``x.relu()``."""


def _uses_of(module: nn.Module) -> _Uses:
    """Return what a module applies itself, without its submodules."""
    reader = _Reader(module)
    for name in ENTRY_POINTS:
        reader.read_method(name)
    return reader.uses


class _Reader:
    """Finds the activations to which the methods of a module refer, also through helpers. It runs none of them."""

    def __init__(self, module: nn.Module) -> None:
        self.uses = _Uses()
        self._module = module
        self._seen: set[FunctionType] = set()

    def read_method(self, name: str) -> None:
        """Read a method as the class defines it. What accelerate or a fused kernel has put in its place is ignored."""
        for owner in type(self._module).__mro__:
            if name not in vars(owner):
                continue
            if _package_of(owner) in LIBRARIES:
                if name == "forward":
                    self._read_library_layer(owner)
                return
            method = _unwrapped(vars(owner)[name])
            if activation := _activation_of(method):  # As in `act = staticmethod(F.relu)`.
                self.uses.activations.append(activation)
                return
            if not isinstance(method, FunctionType) or _package_of(method) in LIBRARIES:
                return
            self._read_function(method, is_method=not isinstance(vars(owner)[name], staticmethod))
            if not {"super", name} <= set(method.__code__.co_names):
                return

    def _read_library_layer(self, owner: type) -> None:
        if activation := _activation_of(owner):
            self.uses.activations.append(activation)
        else:  # Such as the `activation` of nn.TransformerEncoderLayer, or the `nonlinearity` of nn.RNN.
            self.uses.activations += sorted(set(filter(None, map(_activation_of, vars(self._module).values()))))

    def _read_function(self, function: FunctionType, *, is_method: bool) -> None:
        if function in self._seen:
            return
        self._seen.add(function)
        code = function.__code__
        variables = dict(zip(code.co_freevars, map(_content_of, function.__closure__ or ()), strict=True))
        if is_method and code.co_argcount:
            variables[code.co_varnames[0]] = self._module
        references = list(_references(code, variables, function.__globals__))
        before = len(self.uses.activations)
        for parent, name, value in references:
            if parent is self._module and name not in vars(parent) and not isinstance(value, nn.Module):
                self.read_method(name)
            else:
                self._read_value(name if value is _UNKNOWN else value, function)
        multiplies = any(one.name in ("*", "*=", "mul", "mul_") for one in references)
        self.uses.has_product |= multiplies and len(self.uses.activations) > before

    def _read_value(self, value: object, caller: FunctionType) -> None:
        items: Any = value if type(value) in (list, tuple) and _is_short(value) else [value]
        for item in map(_unwrapped, items):
            if activation := _activation_of(item):
                self.uses.activations.append(activation)
            elif isinstance(item, FunctionType) and _is_helper_of(item, caller):
                self._read_function(item, is_method=False)


def _references(code: CodeType, variables: Mapping[str, object], names: Mapping[str, object]) -> Iterator[_Reference]:
    """Yield what a function names, also in the comprehensions and functions inside it.

    A branch that a flag rules out, as in ``x.tanh() if self.is_bounded else x.relu()``, is passed over.
    """
    value: object = _UNKNOWN
    is_reached = True
    jumps: set[int] = set()
    for one in _instructions(code):
        if one.offset in jumps:
            is_reached, value = True, _UNKNOWN
        if not is_reached or one.opname in ("EXTENDED_ARG", "TO_BOOL"):
            continue
        previous, value = value, _UNKNOWN
        if one.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            value = _attribute(previous, one.argval)
            yield _Reference(previous, one.argval, value)
        elif "LOAD_FAST" in one.opname or one.opname in ("LOAD_DEREF", "LOAD_GLOBAL"):
            # One instruction may name two variables.
            name = one.argval[-1] if isinstance(one.argval, tuple) else one.argval
            value = (names if one.opname == "LOAD_GLOBAL" else variables).get(name, _UNKNOWN)
            if value is not _UNKNOWN:
                yield _Reference(None, name, value)
        elif one.opname == "BINARY_OP":
            yield _Reference(None, one.argrepr, _UNKNOWN)
        elif isinstance(one.argval, CodeType):
            yield from _references(one.argval, variables, names)
        elif one.opname.startswith("POP_JUMP") and one.opname.endswith(("TRUE", "FALSE")) and type(previous) is bool:
            if previous == one.opname.endswith("TRUE"):
                jumps.add(one.argval)
                is_reached = False
        else:
            if one.opcode in dis.hasjrel:
                jumps.add(one.argval)
            is_reached = one.opname not in _ENDS_OF_BRANCHES


@functools.lru_cache(maxsize=256)
def _instructions(code: CodeType) -> list[dis.Instruction]:
    return list(dis.get_instructions(code))


def _attribute(parent: object, name: str) -> object:
    """Return an attribute without running a property."""
    if parent is _UNKNOWN or name == "training":  # The organiser's model may be in another mode than the peer's.
        return _UNKNOWN
    if issubclass(type(parent), nn.Module) and name in vars(parent).get("_modules", ()):
        return vars(parent)["_modules"][name]
    return inspect.getattr_static(parent, name, _UNKNOWN)


def _activation_of(value: object) -> str | None:
    """Return the activation that a text names, or that a function or a class of the libraries applies."""
    value = _unwrapped(value)
    if type(value) is str:
        name = value
    elif inspect.isbuiltin(value) or inspect.ismethoddescriptor(value):
        name = getattr(value, "__name__", "")
    elif isinstance(value, FunctionType | type) and _package_of(value) in LIBRARIES:
        name = value.__name__.removesuffix("Activation")
    else:
        return None
    # The approximations of GELU, such as `gelu_new` and `GELUTanh`, agree to three digits.
    spelling = name.lower().replace("_", "")
    is_gelu = spelling.removeprefix("new").removeprefix("fast").startswith("gelu")
    return "gelu" if is_gelu else _BY_SPELLING.get(spelling)


def _unwrapped(value: Any) -> object:
    """Return the function inside ``partial``, ``staticmethod`` and decorators such as ``torch.compile``."""
    if isinstance(value, functools.partial):
        value = value.func
    if isinstance(value, staticmethod):
        value = value.__func__
    return inspect.unwrap(value) if isinstance(value, FunctionType) else value


def _is_helper_of(function: FunctionType, caller: FunctionType) -> bool:
    """Return whether a function is part of the model's code, and not of another package, whose version may differ."""
    package = _package_of(function)
    if package in LIBRARIES:
        return False
    is_installed = "-packages" in function.__code__.co_filename or package in sys.stdlib_module_names
    return package == _package_of(caller) or not is_installed


def _is_short(values: Any) -> bool:
    """Return whether a list could hold a model's activations, and is not its vocabulary or its data."""
    return len(values) <= 16


def _package_of(value: FunctionType | type) -> str:
    return (value.__module__ or "").partition(".")[0]


def _content_of(cell: Any) -> object:
    try:
        return cell.cell_contents
    except ValueError:
        return _UNKNOWN
