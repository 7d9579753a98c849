"""Finds the differences between a user's model and the run's that averaging would not remove."""

import warnings
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch

from atoll.node.models.module import Fingerprint, Inventory
from atoll.protocol.base.errors import ConfigError

from .tensors import ModuleTensors

RELATIVE_ERROR = 2**-7
"""How far two roundings of one value may be apart. The coarsest type that is compared is bfloat16."""
SMALLEST = 2**-23
"""The same for values that are subnormal in float16."""


def fingerprints(tensors: ModuleTensors, names: Iterable[str]) -> dict[str, Fingerprint]:
    """Return the fingerprints of those of ``names`` that are parameters and are not quantised.

    peft's unused originals of the modules that it trains whole are left out, since those of a new head are random.
    """
    return {
        name: Fingerprint(tuple(tensors[name].shape), _sample(tensors, name).astype("<f4").tobytes())
        for name in names
        if tensors.is_parameter(name) and tensors[name].numel() and _is_unquantised(tensors[name])
        if ".original_module." not in name
    }


def check_base(tensors: ModuleTensors, inventory: Inventory) -> None:
    """Raise :class:`ConfigError` unless the frozen parameters that the run does not share match their fingerprints."""
    for name, wanted in inventory.fingerprints.items():
        first = tensors.aliases.get(name, name)
        if first not in tensors:
            difference = "is missing"
        elif not _is_unquantised(tensors[first]):
            continue
        elif tensors[first].shape != wanted.shape:
            difference = f"has the shape {list(tensors[first].shape)} instead of {list(wanted.shape)}"
        elif _is_close(_sample(tensors, first), np.frombuffer(wanted.values, "<f4")):
            continue
        else:
            difference = "has other values"
        raise ConfigError(
            f"the frozen weights differ from the organiser's: {name[:200]} {difference} here. The run does not share "
            "them, so load the same base model in the same revision as the organiser's script does. If it starts from "
            "random values, seed them, or specify it in atoll.create_run(local=[...]) if nothing uses it"
        )


class ModelCheck:
    """Notices changes of the model after joining. All ranks have to call :meth:`check` together.

    Args:
        tensors: The model's tensors, with the run's frozen values loaded.
        inventory: The run's list of tensors.
    """

    def __init__(self, tensors: ModuleTensors, inventory: Inventory) -> None:
        self._tensors, self._averaged = tensors, inventory.averaged
        self._ignored = {*inventory.local, *inventory.marked}
        self._frozen = {name: self._sample(name) for name in self._unaveraged()}
        self._told: set[str] = set()
        self._joined = {name: tensors.sample(name, is_whole=False) for name in inventory.parameters}
        self._hook = tensors.module.register_load_state_dict_post_hook(_Hook(self._check_loaded))

    def close(self) -> None:
        """Stop watching for a checkpoint that is loaded after joining. The first :meth:`check` does so too."""
        self._hook.remove()

    def check(self) -> list[str]:
        """Follow replaced submodules, and return a warning for each kind of change that is new.

        Raises:
            ConfigError: An averaged tensor is missing or has another shape, so the run's weights do not fit any more.
        """
        self.close()
        tensors, found = self._tensors, dict[str, list[str]]()
        replaced = [name for name in tensors.scan() if name in self._averaged]
        for name, shape in self._averaged.items():
            if name not in tensors:
                raise ConfigError(f"{name} has been removed from the model, renamed or tied; {_FIXED}")
            if (now := (*tensors[name].shape, *[2] * tensors[name].is_complex())) != shape:
                raise ConfigError(f"the shape of {name} has changed from {list(shape)} to {list(now)}; {_FIXED}")
        problems = dict.fromkeys(replaced, _REPLACED) | {name: self._problem(name) for name in self._unaveraged()}
        for name, problem in problems.items():
            if problem and name not in self._told:
                self._told.add(name)
                found.setdefault(problem, []).append(name)
        return [
            problem.format(names[0] + (f" (and {len(names) - 1:,} more)" if len(names) > 1 else ""))
            for problem, names in found.items()
        ]

    def _check_loaded(self) -> None:
        self._tensors.reshard()
        for name, before in self._joined.items():
            now = self._tensors.sample(name, is_whole=False)
            if now.dtype == before.dtype and not torch.equal(now, before):
                warnings.warn(f"atoll: {_LOADED.format(name)}", RuntimeWarning, stacklevel=5)
                return

    def _unaveraged(self) -> list[str]:
        return [name for name in self._tensors.names if name not in self._averaged and name not in self._ignored]

    def _problem(self, name: str) -> str:
        if name not in self._frozen:
            return _ADDED
        if self._tensors[name].requires_grad:
            return _UNFROZEN
        before, now = self._frozen[name], self._sample(name)
        self._frozen[name] = now
        if before is None or now is None or before.dtype != now.dtype:
            return ""
        return "" if torch.equal(before.view(torch.uint8), now.view(torch.uint8)) else _CHANGED

    def _sample(self, name: str) -> torch.Tensor | None:
        """Return some values of a tensor, or None for a counter and for a quantised weight, which may be repacked."""
        tensor = self._tensors[name]
        is_counter = tensor.numel() == 1 and not tensor.is_floating_point()
        if is_counter or (self._tensors.is_parameter(name) and not _is_unquantised(tensor)):
            return None
        return self._tensors.sample(name, is_whole=False)


class _Hook:
    """Calls a function after ``load_state_dict``, but not in a copied or pickled model."""

    def __init__(self, function: Callable[[], None] = lambda: None) -> None:
        self._function = function

    def __call__(self, *arguments: object) -> None:
        self._function()

    def __reduce__(self) -> tuple[Any, ...]:
        return _Hook, ()


_LOADED = (
    "load_state_dict has replaced the run's weights, such as {}, and the jump to the loaded values is averaged into "
    "every node's model; restore checkpoints before atoll.join(), which then loads the run's newest weights"
)
_FIXED = "a run's tensors are fixed, so change the model before atoll.create_run() and atoll.join()"
_NOT_AVERAGED = "the run does not average it, so nodes will end with different models"
_REPLACED = f"{{}} has been replaced, and the jump to its new values is averaged into every node's model; {_FIXED}"
_ADDED = f"{{}} has been added to the model, but {_NOT_AVERAGED}; add it before atoll.create_run() and atoll.join()"
_UNFROZEN = f"{{}} has been unfrozen, but {_NOT_AVERAGED}; specify it in atoll.create_run(trained=[...])"
_CHANGED = (
    f"{{}} is changing, but {_NOT_AVERAGED}, and joining again resets it; specify it in "
    "atoll.create_run(averaged=[...]) or, to keep it on each node, in local=[...]"
)


def _is_unquantised(tensor: torch.Tensor) -> bool:
    return tensor.is_floating_point() and tensor.element_size() > 1


def _sample(tensors: ModuleTensors, name: str) -> np.typing.NDArray[np.float32]:
    return tensors.sample(name, is_whole=True).float().numpy()


def _is_close(found: np.typing.NDArray[np.float32], wanted: np.typing.NDArray[np.float32]) -> bool:
    largest = torch.finfo(torch.float16).max  # Anything larger may have become infinite.
    found, wanted = found.clip(-largest, largest), wanted.clip(-largest, largest)
    return bool(np.allclose(found, wanted, rtol=1.01 * RELATIVE_ERROR, atol=SMALLEST, equal_nan=True))
