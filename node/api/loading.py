""":func:`load`, which puts a run's newest weights into a model without joining the run."""

from typing import Any, Literal

import torch

from atoll.node.models.catalog import spec_of
from atoll.node.models.module import Inventory, ModuleSpec
from atoll.node.reporting.console import LogStyle
from atoll.node.runtime.joining import read_address
from atoll.node.runtime.remote_weights import fetch_weights
from atoll.protocol.base.errors import AtollError, ConfigError

from .arguments import check_arguments, console_echo
from .link import in_keywords
from .model_check import check_base
from .tensors import Mark, ModuleTensors
from .weights import Weights
from .world import World


def load(
    address: str,
    model: torch.nn.Module,
    *,
    timeout: float | str = 60.0,
    log: Literal["plain", "json", "quiet"] = "plain",
    distributed: bool = True,
) -> int:
    """Load the newest global weights of a run into ``model``, and return their outer step.

    The caller takes no part in the run. A peer that trains or an archive has to be online to send the weights.
    Otherwise, and before the first outer step, the call fails after ``timeout``. When all peers have left, use
    ``atoll export`` on the state folder of one.

    Args:
        address: The URL of the run's page, the run address, or ``@FILE``.
        model: A module with the run's tensors, which need not require gradients.
        timeout: The time without progress after which the download is given up.
        log: As for :func:`atoll.join`.
        distributed: Whether all ranks of an initialised ``torch.distributed`` call this function together. Rank 0
            downloads the weights, so that all get those of one outer step.

    Raises:
        AtollError: No peer sends trained weights, or the model differs from the run's. The model is then unchanged.
    """
    seconds = check_arguments(address, timeout, log)
    tensors, world = ModuleTensors(model), World(distributed)
    stored: dict[str, torch.Tensor] = {}
    echo = console_echo(LogStyle(log))

    def on_event(event: dict[str, Any]) -> None:
        if log == "json" or event["event"] != "state":  # States such as "joining" would suggest that it takes part.
            echo(event)

    def fetch() -> tuple[Inventory, int]:
        try:
            found = fetch_weights(read_address(address), timeout=seconds, on_event=on_event)
        except AtollError as error:
            error.args = (in_keywords(str(error)),)
            raise
        spec = spec_of(found.model)
        if not isinstance(spec, ModuleSpec):
            raise ConfigError("the run was not made with atoll.create_run; get its model with `atoll export ADDRESS`")
        stored.update(spec.state_dict(found.params))
        return spec.inventory, found.metadata.outer_step

    inventory, outer_step = world.on_leader(fetch, tuple[Inventory, int])
    # Which parameters require gradients does not matter here, so all of them count as the run has them.
    marks: dict[str, Mark] = {name: "trained" if name in inventory.parameters else "frozen" for name in tensors.names}
    inventory.check(tensors.inventory(marks=marks))
    check_base(tensors, inventory)
    Weights(tensors, inventory, world, None).load_from(stored, inventory.averaged | inventory.frozen)
    return outer_step
