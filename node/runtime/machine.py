"""Chooses the devices on which a node trains, and checks that its machine can hold the run."""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.node.islands.device_survey import survey_devices
from atoll.node.islands.ranks.local_ranks import offered_devices, sharding_devices
from atoll.node.islands.ranks.world import World
from atoll.node.training.fallbacks import NO_PEER_TO_PEER
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.base.units import several
from atoll.protocol.rules.manifest import Manifest

from .checks.arrangement import arrange, cards_of, link_finding, may_choose_cards
from .checks.resources import TrainerUsage, check_resources
from .options import NodeOptions
from .session import Session

if TYPE_CHECKING:
    from atoll.node.sizing.host import HostSettings


@dataclass(frozen=True)
class Devices:
    """The devices that a node uses on this machine, and its ranks if it has several here or on further machines."""

    names: tuple[str, ...]
    world: World | None = None


class Machine:
    """The devices that a node may use. It serves all of its sessions, so the node chooses among them only once.

    Args:
        options: The node's options.
        offered: The devices that the options select.
        left_out: How many further GPUs are usable, but have less memory or another precision.
        on_warning: Receives a sentence for the user. It may come before any session is open.
    """

    def __init__(
        self, options: NodeOptions, offered: list[str], left_out: int, on_warning: Callable[[str], None]
    ) -> None:
        self._options = options
        self._offered = offered
        self._left_out = left_out
        self._on_warning = on_warning
        self._is_undecided = may_choose_cards(options) and len(offered) + left_out > 1
        self._arranged: Sequence[str] = ()
        self.world: World | None = None
        """The ranks of all machines, once those of a node with ``--nnodes`` have met."""

    @classmethod
    async def survey(cls, options: NodeOptions, on_warning: Callable[[str], None]) -> Machine:
        """Look for devices. Raises :class:`ResourceError` if there are fewer than the options ask for."""
        offered, left_out = await offered_devices(options.device, options.world)
        return cls(options, offered, left_out, on_warning)

    @cached_property
    def ranks(self) -> list[str]:
        """The devices over which a model is sharded by default. A run with stages never asks."""
        options = self._options
        is_single = options.encode == "device"
        return sharding_devices(
            self._offered, options.device, options.world, is_single=is_single, on_warning=self._on_warning
        )

    def choose_devices(self, session: Session) -> Devices:
        """Return the devices for a session's run. The answer may change once, with the first :meth:`check`."""
        if session.manifest.has_boxes and self._options.world.machines == 1:
            names = self._offered
            if self._left_out:
                message = f"this box leaves out {several(self._left_out, 'GPU')} with less memory or another precision"
                session.event("warning", message=f"{message}; --gpus {len(names) + self._left_out} uses all")
        else:
            names = list(self._arranged or self.ranks)
        if self.world is None and len(names) > 1:
            return Devices(tuple(names), World(names))
        return Devices(tuple(names), self.world)

    async def check(
        self, manifest: Manifest, folder: Path, log: EventLog, held: TrainerUsage | None = None
    ) -> HostSettings:
        """Do :func:`.checks.resources.check_resources` for the devices that the node will use."""
        options = self._options
        # Which cards suit a model depends on its size. That is known only now, between its files and its weights.
        if self._is_undecided and not manifest.stage_manifests:
            self._arranged = await _arrange_cards(manifest, options, log)
            self._is_undecided = False
        if len(self._arranged) == 1:
            options = replace(options, device=self._arranged[0])
        processes = len(self._arranged or self.ranks)
        machines = options.world.machines
        return await check_resources(options, manifest, folder, log, processes=processes, machines=machines, held=held)


async def _arrange_cards(manifest: Manifest, options: NodeOptions, log: EventLog) -> Sequence[str]:
    """Choose among several cards, say why, and return them. Without a choice, the default cards apply."""
    try:
        cards = cards_of(await run_in_thread(survey_devices), options.device)
    except ResourceError:  # The trainer reports a broken device, with more detail.
        return ()
    if len(cards) < 2:
        return ()
    arrangement = await arrange(manifest, options, cards, lambda message: log.write("warning", message=message))
    link = arrangement.link
    if len(arrangement.devices) > 1 and link is not None and link.problem:
        os.environ[NO_PEER_TO_PEER] = "1"  # The ranks inherit it.
        log.write("warning", message=str(link_finding(link)))
    log.write("island", message=arrangement.reason)
    return arrangement.devices
