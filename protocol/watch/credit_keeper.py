"""Keeps a state folder's credits up to date, and exchanges them over ``credits/1`` (docs/spec/credits.md)."""

import asyncio
import contextlib
import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Self

import msgspec

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import AtollError, TransportError
from atoll.protocol.base.retry import RetryDelay
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.chains.census import read_records
from atoll.protocol.membership.names import NameBook, fetch_names, read_names
from atoll.protocol.phases.gossip import PhaseGossip
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.connection import can_connect
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Natural, encode
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.requests import ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

from .credits import CREDITS_FILE, MAX_CREDITED, Credits, Ledger, Place, Tally, read_tallies

PROTOCOL = "credits/1"
REQUEST_LIMIT = 512
RESPONSE_LIMIT = 1 << 22
PATIENCE = 10.0
"""Seconds for one request and its response."""
BYTES_PER_SECOND = 1e6
"""The rate at which responses are sent. Each counts as a twentieth of a second at least."""
NEAR = 128
"""The most commits that are read to move a tally for another peer, or one that came from another peer."""
ASKED = 3
"""The number of peers that are asked for a stage, besides the bootstrap peers."""
EVERY = 1.0
"""Seconds between two looks at the folder's heads."""
RETRY = (2.0, 3600.0)
"""The shortest and the longest pause, in seconds, between attempts to find missing names or tokens."""
LEAVING = 1.0
"""Seconds for the last update when the peer stops."""


class CreditKeeper:
    """Counts a peer's commits, and asks others about those that it has missed. Use it with ``async with``.

    Args:
        gossip: The run's open gossip, which also gives the transport and the events.
        signer: Verifies peer records.
        folder: The peer's state folder.
        is_archive: Whether missing tokens are taken only from the other bootstrap peers, and never from nodes.
    """

    def __init__(self, gossip: PhaseGossip, signer: Signer, folder: Path, *, is_archive: bool = False) -> None:
        self._gossip, self._signer, self._folder, self._is_archive = gossip, signer, folder, is_archive
        self._log, self._transport = gossip.log, gossip.transport
        self._tallies: dict[int, Tally] = {}
        self._saved = self._tallies
        self._last_complete: dict[int, Tally] = {}
        """For each stage, the newest tally that lacked nothing. A recount starts there."""
        self._gaps: dict[int, list[Place]] = {}
        """For each stage, the commits that its last recount lacked. Another is useless until one of them arrives."""
        self._retry_at = -math.inf
        self._retry = RetryDelay(*RETRY)
        self._answering = asyncio.Lock()
        self._is_failing = False

    async def __aenter__(self) -> Self:
        self._tallies = self._saved = await run_in_thread(partial(read_tallies, self._folder))
        self._note_complete()
        request_type = tuple[Natural, Tally]
        await serve_requests(
            self._transport,
            PROTOCOL,
            request_type,
            self._reply,
            admits=self._admits,
            limit=REQUEST_LIMIT,
            timeout=PATIENCE,
        )
        self._task = asyncio.create_task(self._run())
        return self

    async def __aexit__(self, *error: object) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        with contextlib.suppress(TimeoutError, AtollError, OSError):
            async with asyncio.timeout(LEAVING):
                await self._follow()

    def _ledger(self) -> Ledger:
        return Ledger(self._folder, self._log.known.values())

    async def _run(self) -> None:
        while True:
            try:
                await self._follow()
                if self._tallies and self._transport.now() >= self._retry_at:
                    await self._complete()
                self._is_failing = False
            except (AtollError, OSError) as error:  # The peer has to go on without its credits.
                if not self._is_failing:
                    self._gossip.events("warning", message=f"the contributors' tokens were not saved: {error}")
                self._is_failing = True
            await asyncio.sleep(EVERY)

    async def _follow(self) -> None:
        """Move the tallies to the folder's newest commits."""
        tallies = await run_in_thread(partial(_at_newest, self._ledger(), self._log.newest, self._tallies))
        if tallies != self._tallies:
            await self._note_losses(Credits(self._tallies), Credits(tallies))
        await self._save(tallies)

    async def _note_losses(self, before: Credits, after: Credits) -> None:
        """Look for tokens and names soon if more are lacking than before. Those that nobody has had can wait."""
        has_new_gap = _findable(after) > _findable(before)
        if has_new_gap:
            self._gaps = {}
        newcomers = after.unnamed - before.unnamed
        if newcomers:
            names = await run_in_thread(partial(read_names, [self._folder]))
            newcomers -= names.keys()
        if has_new_gap or newcomers:
            self._retry_at = min(self._retry_at, self._transport.now() + RETRY[0])
            self._retry.reset()

    def _note_complete(self) -> None:
        self._last_complete |= {stage: tally for stage, tally in self._tallies.items() if not tally.missing}

    async def _save(self, tallies: dict[int, Tally]) -> None:
        if tallies != self._tallies:
            self._tallies = tallies
            self._note_complete()
        if tallies != self._saved:
            await run_in_thread(
                partial(replace_file, self._folder / CREDITS_FILE, msgspec.json.encode(tallies), durable=True)
            )
            self._saved = tallies

    async def _complete(self) -> None:
        """Look for the tokens and the names that the folder lacks."""
        transport, ledger, before = self._transport, self._ledger(), self._tallies
        self._retry_at = transport.now() + self._retry.next()
        own = Credits(before, await run_in_thread(partial(read_names, [self._folder])))
        if _findable(own):
            own.tallies = await run_in_thread(lambda: {stage: self._recount(ledger, stage) for stage in before})
        if _findable(own) or own.unnamed:
            records = await records_of(transport, self._signer, self._log.newest)
            asked = await ask_credits(transport, ledger, own, self._gossip.bootstrap, records)
            if self._is_archive and asked.tallies != own.tallies:
                # An archive takes names from anybody, but tokens only from the other bootstrap peers.
                from_servers = await ask_credits(transport, ledger, own, self._gossip.bootstrap, ())
                asked.tallies = from_servers.tallies
            names = {peer: name for peer, name in asked.names.items() if peer not in own.names}
            await run_in_thread(lambda: NameBook(self._folder).add(names))
            own = asked
        await self._save(own.tallies)

    def _recount(self, ledger: Ledger, stage: int) -> Tally:
        """Return a stage's tally, counted again if an archive may have closed a gap meanwhile. This blocks."""
        tally = self._tallies[stage]
        if not tally.missing:
            return tally
        if stage in self._gaps and not any(map(ledger.has, self._gaps[stage])):
            return tally
        gaps: list[Place] = []
        recounted = ledger.move(tally, self._last_complete.get(stage), on_gap=gaps.append)
        self._gaps[stage] = gaps
        return recounted if recounted.missing < tally.missing else tally

    def _admits(self, peer: PeerId) -> bool:
        if self._log.admits(peer, self._transport.passes):
            return True
        return peer == self._log.first.owner or peer in self._gossip.bootstrap

    async def _reply(self, peer: PeerId, request: tuple[int, Tally]) -> bytes | None:
        stage, goal = request
        async with self._answering:
            own = self._tallies.get(stage)
            if own is None:
                return None
            frame = encode(await run_in_thread(partial(_nearest, self._ledger(), goal, own)))
            await asyncio.sleep(max(len(frame) / BYTES_PER_SECOND, 0.05))
        return frame


def _findable(credits: Credits) -> int:
    """Return the missing tokens that are worth a search. A full tally lacks those of its smallest contributors."""
    return sum(tally.missing for tally in credits.tallies.values() if len(tally.counts) < MAX_CREDITED)


def _at_newest(ledger: Ledger, phase: Phase, tallies: dict[int, Tally]) -> dict[int, Tally]:
    moved = {stage: ledger.newest(phase, stage, tallies.get(stage)) for stage in range(len(phase.manifest.chains))}
    return tallies | {stage: tally for stage, tally in moved.items() if tally is not None}


def _nearest(ledger: Ledger, goal: Tally, own: Tally) -> Tally:
    """Return the tally at ``goal`` if that is cheap and loses nothing, and otherwise ``own``."""
    moved = ledger.move(goal, own, NEAR) if ledger.has(goal.place) else own
    return moved if moved.missing <= own.missing else own


async def records_of(transport: Transport, signer: Signer, phase: Phase) -> list[Record]:
    """Return the records of the peers in all chains of a phase."""
    found = await asyncio.gather(*(read_records(transport, signer, chain) for chain in phase.chain_ids))
    return [record for records, _ in found for record in records]


async def ask_credits(
    transport: Transport, ledger: Ledger, own: Credits, bootstrap: Sequence[PeerId], records: Sequence[Record]
) -> Credits:
    """Return ``own`` with the tokens and names that it lacks, as far as other peers know them.

    Their tallies are not signed. A peer that is not a bootstrap peer cannot lower what ``own`` has counted.

    Args:
        transport: The run's transport.
        ledger: Moves an answer that is for another commit.
        own: The tallies to complete.
        bootstrap: The run's bootstrap peers, which are asked first.
        records: The records of the run's peers, of which a few are asked next.
    """
    found = Credits(dict(own.tallies))
    known = (transport.peer_id, *bootstrap)
    others = [r for r in records if r.peer not in known and r.state != "leaving" and can_connect(r)]
    transport.random.shuffle(others)
    others.sort(key=lambda record: (not record.head.height, record.state != "serving"))
    for stage, goal in own.tallies.items():
        holders = [record for record in others if record.run == goal.place.chain] or others
        for peer in (*bootstrap, *(PeerId(record.peer) for record in holders[:ASKED])):
            if (best := found.tallies[stage]).missing and (answer := await _ask(transport, peer, stage, goal)):
                tally = await transport.offload_writing(ledger.move, goal, answer, NEAR)
                is_fair = all(tally.counts.get(one, (0, 0))[0] >= count[0] for one, count in best.counts.items())
                if tally.missing < best.missing and (is_fair or peer in bootstrap):
                    found.tallies[stage] = tally
    found.names = own.names | {record.peer: record.name for record in records if record.name}
    for peers in (bootstrap, [PeerId(record.peer) for record in others[:ASKED]]):
        if unnamed := found.unnamed:
            names = await fetch_names(transport, peers, PATIENCE / 2)
            found.names |= {peer: names[peer] for peer in unnamed & names.keys()}
    found.names = {peer: credit.name for peer, credit in found.contributors().items() if credit.name}
    return found


async def _ask(transport: Transport, peer: PeerId, stage: int, goal: Tally) -> Tally | None:
    request = encode((stage, msgspec.structs.replace(goal, counts={})))
    with contextlib.suppress(TransportError):
        return await ask(
            transport, peer, PROTOCOL, request, Tally, limit=RESPONSE_LIMIT, timeout=PATIENCE, open_timeout=PATIENCE / 2
        )
    return None
