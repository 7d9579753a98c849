"""Swarms in which some islands encode on their device."""

import asyncio
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from atoll.node.islands.encoding.device_replica import DeviceReplica
from atoll.protocol.averaging import device_encoder as protocol
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.codecs import get_codec
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.transport import Transport
from tests.support.patching import override

from ..island import SimulatedIsland
from ..swarm import Life, Swarm, manifest

Floats = NDArray[np.float32]
ON_DEVICE = ("p0", "p2")


class DeviceIsland(SimulatedIsland):
    """A simulated island with the trainer's own device replica behind it, on CPU tensors. Its θ is ``local`` here."""

    def __init__(self, rules: Manifest, **options: Any) -> None:
        super().__init__(rules.layout.parameters, **options)
        self.rules, self.frees = rules, 0
        self.died_at: int | None = None
        """Units ever used when it died, until its peer has noticed."""
        self.encoder: SimulatedEncoder | None = SimulatedEncoder(self)

    async def freeze(self) -> Snapshot:
        snapshot = await super().freeze()
        if self.encoder is not None:
            self.frees += 1
            self.encoder.replica.freeze(self.frees)
        return snapshot

    async def snapshot(self, ahead: int, parts: Sequence[slice], until: int | None = None) -> Snapshot:
        snapshot = await super().snapshot(ahead, parts, until)
        if self.encoder is not None:
            self.frees += 1
            self.encoder.replica.snapshot(self.frees, [(part.start, part.stop) for part in parts])
        return snapshot

    async def resume(self, *, reload: bool, **options: Any) -> None:
        if self.encoder is not None:
            if reload:
                self.encoder.given[:] = self.local
                self.encoder.replica.reset()
            self.encoder.replica.go_on()
        await super().resume(reload=reload, **options)

    def die(self, *, for_good: bool = False) -> None:
        """As a trainer child that is killed while it stands still or trains: the next one begins from g."""
        assert self.encoder is not None
        self._advance()
        self.local[:] = self.encoder.given
        self.encoder.replica.reset()
        self.life += 1
        self.died_at = self.count
        self._steps = self._units = 0
        self._limit(self._ahead or None)
        self.pending.clear()
        if for_good:
            self.encoder = None


class SimulatedEncoder(protocol.Encoder):
    def __init__(self, island: DeviceIsland) -> None:
        self.island = island
        codec, layout = island.rules.codec, island.rules.layout
        self.codec, self.layout = get_codec(codec.name), layout
        lossy = not self.codec.lossless and codec.error_feedback > 0
        decay = codec.error_feedback if lossy else None
        flat = torch.from_numpy(island.local)
        memory = DeviceReplica.allocate(layout.parameters, flat.device, decay)
        self.replica = DeviceReplica(flat, layout, codec.name, decay, memory)
        self.given = island.local.copy()
        parts = [layout.fragment(f) for f in range(layout.fragments)]
        size = max(sum(self.codec.encoded_size(part.size(i)) for i in range(part.count)) for part in parts)
        self.out = torch.zeros(size, dtype=torch.uint8)
        self.made: list[protocol.Encoded] = []
        self.fail_next = self.fail_reads = False

    async def begin(self, params: Floats, *, commit_id: bytes, residual: Floats | None, theta: Floats | None) -> None:
        self.given[:] = self.island.local[:] = params
        self.replica.reset(commit_id.hex())
        for what, values in (("residual", residual), ("theta", theta)):
            if values is not None:
                self.replica.place(what, torch.from_numpy(values))

    async def encode(self, fragment: int, share: float = 1.0) -> protocol.Encoded | None:
        await asyncio.sleep(0.0)  # as a peer that encodes on the host does at this point
        sound, moved = self.replica.encode(self.island.frees, fragment, self.out, share)
        if not sound:
            return None
        part, data, at = self.layout.fragment(fragment), self.out.numpy().tobytes(), 0
        payloads = []
        for index in range(part.count):
            payloads.append(data[at : at + self.codec.encoded_size(part.size(index))])
            at += len(payloads[-1])
        if share < 1:
            self.island.brought = self.island.local.copy(), self.island.brought[1]
            self.island._begun = 0.0  # as with a reload

        def payload(index: int, out: bytearray | None = None, /) -> bytes:
            return payloads[index]

        self.made.append(protocol.Encoded(fragment, payload, moved, self.island.frees, self.island.life))
        return self.made[-1]

    def hold(self, wanted: Sequence[protocol.Encoded]) -> None:
        self.replica.hold([one.freeze for one in wanted if one.life == self.island.life])

    async def commit(
        self,
        outcome: protocol.Outcome,
        params: Floats,
        *,
        spent: float,
        of: Snapshot | None,
        outer_step: int,
        ahead: int | None,
    ) -> tuple[Snapshot, bool]:
        island = self.island
        self.given[:] = params
        if self.fail_next:
            self.fail_next = False
            island.die()
            island.paused = True
            raise ResourceError("the trainer died")
        island._advance()
        known = self.replica.commit(
            outcome.fragment,
            outcome.mine,
            outcome.others,
            torch.from_numpy(params),
            source=outcome.source.freeze if outcome.source is not None else None,
            lost=outcome.lost,
            dropped=outcome.dropped,
            head=outcome.commit_id.hex(),
        )
        before = (island._steps, island._units * island.tokens_per_unit, island._units, island._leased)
        if not island.paused:
            island._spend(spent if known else 1.0, of if known else None)
            return Snapshot(*before, island._limit(None)), known
        island._begun = 0.0  # a step that a commit has cut off begins anew, as with a reload
        await island.resume(
            reload=False,
            spent=spent if known else 1.0,
            outer_step=outer_step,
            of=of if known else None,
            ahead=ahead if known else None,
        )
        return Snapshot(*before), known

    async def residual(self, commit_id: bytes) -> Floats | None:
        self._check_reads()
        out = torch.zeros(self.layout.parameters)
        return out.numpy() if self.replica.read("residual", 0, out) == commit_id.hex() else None

    async def theta(self) -> Floats:
        self._check_reads()
        return self.island.local.copy()

    def _check_reads(self) -> None:
        if self.fail_reads:
            raise ResourceError("the device did not give it")


class Mixed(Swarm):
    """Some peers encode on their device."""

    on_device: tuple[str, ...] = ON_DEVICE

    def island_for(self, name: str) -> SimulatedIsland:
        if name not in self.on_device:
            return super().island_for(name)
        overlap = self.manifest.round.overlap > 0
        return DeviceIsland(self.manifest, step_time=self.steps.get(name, 0.1), overlap=overlap)

    def residual_of(self, life: Life) -> Floats | None:
        if life.island is None or life.island.encoder is None:
            return super().residual_of(life)
        assert isinstance(life.island, DeviceIsland)
        residual = life.island.encoder.replica.residual if life.island.encoder is not None else None
        return residual.numpy() if residual is not None else None

    def _life(self, name: str, transport: Transport, trains: bool) -> Life:
        life = super()._life(name, transport, trains)
        forget, island = life.peer._island_control.accounts.clear, life.island

        def clear(due: int) -> None:
            forget(due)
            if isinstance(island, DeviceIsland) and island.died_at is not None:
                # What it did since it died is not lost, though its peer notices the death only now.
                life.handed = [island.died_at] * self.layout.fragments
                island.died_at = None

        override(life.peer._island_control.accounts, "clear", clear)
        return life

    def _hand_over(self, name: str, fields: dict[str, Any]) -> None:
        before = list(self.life(name).handed)
        super()._hand_over(name, fields)
        # Who died after it had entered has handed over nothing of what came since.
        life = self.life(name)
        life.handed = [max(pair) for pair in zip(before, life.handed, strict=True)]


class Hosts(Mixed):
    on_device = ()


def swarm_of(kind: type[Mixed], count: int = 3, *, seed: int = 0, keep_every: float = 0.0, **changes: Any) -> Mixed:
    swarm = kind(manifest(**changes), seed=seed, latency=0.05, keep_every=keep_every)
    for index in range(count):
        swarm.add(f"p{index}")
    return swarm
