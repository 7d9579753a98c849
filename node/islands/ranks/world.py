"""Keeps a trainer running that consists of several ranks, on one machine or several.

Rank 0 is the ordinary trainer child, so it alone receives orders and touches the shared memory. The other ranks (see
:mod:`.rank`) follow it. Every failure ends all ranks, and new ones start on the devices and machines that are left.
"""

import contextlib
import os
import time
from collections.abc import AsyncIterator, Sequence
from typing import Any

import msgspec

from atoll.node.models.data_config import DataConfig
from atoll.node.training.fallbacks import NO_PEER_TO_PEER, OVERFLOWS, Fallbacks
from atoll.protocol.base.errors import AtollError, error_named

from ..trainer.channel import Failed, Rank, Ready
from ..trainer.supervisor import Supervisor
from ..trainer.watchdog import SLOWEST_COPY, CpuUsage, cpu_usage
from .local_ranks import LocalRanks, setups_of, working
from .rendezvous import LOOPBACK, Bye, Rendezvous, interface_of, listen
from .world_options import WorldOptions

SLOWEST_LINK = 50e6
"""The lowest assumed speed, in bytes per second, at which weights move between machines."""
SURVEY_EVERY = 120.0
"""Seconds between two searches for a lost GPU. Each starts a process that imports torch and opens every card."""
NCCL_FAILURES = "NCCL error", "NCCL communicator", "ranks cannot connect"
"""Parts of the messages with which a collective fails, if it does not hang."""


class World:
    """The devices and machines of an island, as machine 0 sees them.

    Args:
        devices: The device of each rank on this machine.
        rendezvous: The other machines, if there are any.
        machines: The number of machines.
    """

    def __init__(self, devices: Sequence[str], rendezvous: Rendezvous | None = None, machines: int = 1) -> None:
        self.devices, self.rendezvous, self.machines = devices, rendezvous, machines
        self.surveyed: float | None = None
        """The ``time.monotonic()`` at which a trainer last chose among the devices, or looked for a lost one."""
        self.no_peer_to_peer = False
        """Whether NCCL has to do without direct copies between the cards."""
        self.has_stepped = False
        """Whether any ranks have made a step, which shows that they can communicate."""

    async def working(self) -> list[str]:
        """Return the devices that work now. The first trainer takes all, because they have just been chosen."""
        is_first = self.surveyed is None
        self.surveyed = time.monotonic()
        return list(self.devices) if is_first else await working(self.devices)


@contextlib.asynccontextmanager
async def open_world(options: WorldOptions, run: str, devices: Sequence[str]) -> AsyncIterator[World | None]:
    """Yield the world of machine 0, or None if one process trains. At the end, the other machines are told to exit.

    Args:
        options: The island's options.
        run: The run id in hexadecimal.
        devices: The device of each rank on this machine.
    """
    if options.machines == 1:
        yield World(devices) if len(devices) > 1 else None
        return
    rendezvous, bye = await Rendezvous.open(options, run, devices[0].partition(":")[0]), Bye()
    try:
        yield World(devices, rendezvous, options.machines)
    except Exception as error:
        bye = Bye(type(error).__name__, str(error))
        raise
    finally:
        await rendezvous.close(bye)


class WorldSupervisor(Supervisor):
    """A :class:`atoll.node.islands.trainer.supervisor.Supervisor` that starts and ends the other ranks of ``world``
    together with its child."""

    def __init__(self, world: World, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._world, self._ranks = world, LocalRanks()
        self._lost: Failed | None = None
        """The failure of another rank that ended the current world."""
        self._fallbacks = Fallbacks(no_peer_to_peer=world.no_peer_to_peer)
        self._devices = world.devices
        """Those of the world's devices on this machine that the current ranks use."""
        speed = SLOWEST_COPY if world.rendezvous is None else SLOWEST_LINK
        # An order that collects the weights may have to wait for one that distributes them.
        self._watchdog.copy_seconds = 2 * 4 * self.setup.parameters / speed

    @property
    def pids(self) -> list[int]:
        """The process ids of this machine's ranks."""
        return [self.pid, *self._ranks.pids] if self.pid is not None else []

    async def can_grow(self) -> bool:
        """Return whether a machine or a device has come that the running ranks lack."""
        world = self._world
        if world.rendezvous is not None and self.is_connected and world.rendezvous.has_newcomer(self.setup.model):
            return True
        if len(self._devices) >= len(world.devices):
            return False
        if time.monotonic() - (world.surveyed or 0) < SURVEY_EVERY:
            return False
        return any(device not in self._devices for device in await world.working())

    async def _run_child(self) -> tuple[AtollError, bool]:
        self._devices = await self._world.working() or self._devices
        devices = self._devices
        rendezvous = self._world.rendezvous
        self._lost = None
        stepping = self._memory.read().stepping
        if rendezvous is None and len(self._world.devices) == 1:  # The way out of a broken NCCL must not need NCCL.
            self._change(device=devices[0], rank=None)
            return await super()._run_child()
        if rendezvous is not None:
            try:
                await rendezvous.gather(self.setup.model, self._log)
            except AtollError as error:
                self.failure = error
                return error, False
        # The store, through which the ranks find each other, gets a new port for each world.
        with listen(rendezvous.host if rendezvous is not None else LOOPBACK) as store:
            address = rendezvous.own_address if rendezvous is not None else LOOPBACK
            size = len(devices) + (rendezvous.ranks if rendezvous is not None else 0)
            if self.setup.rank is not None and size != self.setup.rank.size:
                self._restarts.forgive()
            port, has_trained = store.getsockname()[1], self._memory.read().stepping > 0
            first = Rank(0, size, 0, len(devices), address, port, interface_of(address), self._fallbacks, has_trained)
            self._change(device=devices[0], rank=msgspec.structs.replace(first, listener=store.fileno()))
            # The other ranks get their samples from rank 0, and need no paths of this machine.
            # The packing decides whether they plan for masks.
            data = DataConfig.from_table(self.setup.data)
            packing = DataConfig(packing=data.packing).to_table()
            setup = msgspec.structs.replace(self.setup, fd=-1, data=packing, cache=None)
            try:
                if rendezvous is not None:
                    rendezvous.start(setup, msgspec.structs.replace(first, number=len(devices)), self._on_lost)
                await self._ranks.start(setups_of(setup, first, devices)[1:], self._on_lost)
                failure, memory = await super()._run_child()
            finally:
                if rendezvous is not None:
                    rendezvous.stop()
                await self._ranks.stop()
        has_stepped = self._memory.read().stepping > stepping
        if has_stepped:
            self._world.has_stepped = True
        hung_at_first_step = bool(self._silence) and not has_stepped and self._preparing is None
        has_nccl_failed = any(sign in str(failure) for sign in NCCL_FAILURES) and not memory
        if devices[0].startswith("cuda") and size > 1 and (hung_at_first_step or has_nccl_failed):
            self._remedy = self._avoid_link()
        if OVERFLOWS in str(failure):
            self._fallbacks = msgspec.structs.replace(self._fallbacks, float32=True)
            return failure, False
        if self._lost is None:
            return failure, memory
        self._killed = self._lost.memory
        return failure, self._lost.memory

    def _avoid_link(self) -> str:
        """Take the next way around GPUs that cannot communicate, and return a sentence about it, if one is left."""
        world = self._world
        if not world.no_peer_to_peer and NO_PEER_TO_PEER not in os.environ:
            world.no_peer_to_peer = True
            self._fallbacks = msgspec.structs.replace(self._fallbacks, no_peer_to_peer=True)
            return (
                "the GPUs may be unable to copy directly to each other, as on many boards with an IOMMU, so the ranks "
                f"restart without that; if it helps, set {NO_PEER_TO_PEER}=1 for the next time"
            )
        if world.rendezvous is not None or world.has_stepped:
            return ""
        self._devices = self._devices[:1]
        world.devices = self._devices
        return f"the GPUs cannot work together, so the node tries {world.devices[0]} alone; `atoll doctor` tests them"

    def _shrink(self, stepping: float) -> bool:
        """Halve the micro-batch, or turn activation checkpointing on if a single sequence was too much."""
        if super()._shrink(stepping):
            return True
        counters = self._memory.read()
        if self._fallbacks.checkpointing or not counters.begun or (self._killed and counters.stepping):
            return False
        self._fallbacks = msgspec.structs.replace(self._fallbacks, checkpointing=True)
        return True

    def _on_lost(self, failure: Failed) -> None:
        """End the world, because a rank other than the child has failed."""
        if self._lost is None and self._ended_here is None and not self._closing:
            self._lost = failure
            self._end_at_once(error_named(failure.kind, failure.message), 0.0, 0.0)

    def _kill(self) -> None:
        super()._kill()
        self._ranks.kill()

    def _usage(self, pid: int) -> CpuUsage | None:
        usages = [usage for usage in map(cpu_usage, self.pids) if usage is not None]
        if not usages:
            return None
        return CpuUsage(sum(usage.used for usage in usages), any(usage.is_runnable for usage in usages))

    def _describe(self, ready: Ready) -> dict[str, Any]:
        if self.setup.rank is None:
            return super()._describe(ready)
        size = self.setup.rank.size
        machines = 1
        if self._world.rendezvous:
            machines += len(self._world.rendezvous.team)
        where = f"{machines} machines" if machines > 1 else ", ".join(dict.fromkeys(self._devices))
        self._log("island", {"message": f"training as one node with {size} ranks on {where}", "pids": self.pids})
        if self._batch % size and not self.restarts:
            self._warn(
                f"the run's batch of {self._batch} sequences does not divide evenly among {size} ranks, so some ranks "
                "wait during part of each step"
            )
        return super()._describe(ready) | {"ranks": size, "machines": machines}
