"""atoll: peer-to-peer training of neural networks on unreliable machines that join and leave.

:func:`create_run` and :func:`join` train your own PyTorch model in your own loop; see docs/own-loop.md. The names of
that API are imported on first use, so ``import atoll`` does not load PyTorch.
"""

import os as _os

from . import hub_code, torch_kernels

TYPE_CHECKING = False  # Type checkers treat this name as true, and the command line starts without importing typing.
if TYPE_CHECKING:
    from .node.api.lightning import LightningCallback
    from .node.api.loading import load
    from .node.api.run import Change, Commit, Run, join
    from .node.api.trainer import TrainerCallback
    from .organiser.create_run import create_run
    from .protocol.base.errors import AtollError

__version__ = "0.13.0"
__all__ = [
    "AtollError",
    "Change",
    "Commit",
    "LightningCallback",
    "Run",
    "TrainerCallback",
    "create_run",
    "join",
    "load",
]

_EXPORTS = {
    "AtollError": "protocol.base.errors",
    "Change": "node.api.run",
    "Commit": "node.api.run",
    "LightningCallback": "node.api.lightning",
    "Run": "node.api.run",
    "TrainerCallback": "node.api.trainer",
    "create_run": "organiser.create_run",
    "join": "node.api.run",
    "load": "node.api.loading",
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in _EXPORTS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from importlib import import_module

        return getattr(import_module(f"{__name__}.{_EXPORTS[name]}"), name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *_EXPORTS})


if hub_code.is_starting_child():
    hub_code.forbid()
    torch_kernels.use_built_in()
if _os.environ.get("ATOLL_DEBUG", "").lower() in ("1", "true", "yes", "on"):
    from . import debug_log

    debug_log.switch_on()
