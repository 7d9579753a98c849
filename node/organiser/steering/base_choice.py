"""Finds the states from which a run's next phase can start: the newest one, or that of an earlier outer step."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from atoll.protocol.archive.restore_points import RestorePoints, ask_points, segments
from atoll.protocol.archive.restore_points import describe_ranges as describe_ranges
from atoll.protocol.base.errors import NetworkError, TransportError, UsageError
from atoll.protocol.phases.offers import ask_offers
from atoll.protocol.rules.phases import Phase, base_at
from atoll.protocol.wire.messages import GENESIS, NO_DIGEST
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId, Transport

PATIENCE = 10.0
KEPT_PHASES = 3
"""The number of recent phases about which nodes are asked. Only an archive has the states of older ones."""
Answers = Mapping[PeerId, Sequence[Base]]


class BaseFinder:
    """Asks a run's peers which states they can serve.

    Args:
        transport: The run's transport.
        phase: The newest phase.
        bootstrap: The bootstrap peers, whose word counts without that of others.
        others: Further peers to ask.
    """

    def __init__(
        self, transport: Transport, phase: Phase, bootstrap: Sequence[PeerId], others: Sequence[PeerId]
    ) -> None:
        self._transport, self._phase, self._bootstrap = transport, phase, bootstrap
        self._archives = bootstrap
        self._turns = {peer: asyncio.Lock() for peer in [*bootstrap, *others]}
        """A peer is asked about one chain at a time, because it accepts only a few streams from a stranger."""
        self._silent: set[PeerId] = set()
        self._offered: dict[tuple[PeerId, bytes], Sequence[Base]] = {}
        """The last answer of each peer about each chain."""
        self.has_archive = False
        """Whether a bootstrap peer offered a state of every chain when :meth:`newest` last asked."""

    def holders(self, base: Base) -> list[PeerId]:
        """Return the peers whose last answer offered this state."""
        holders = []
        for (peer, _), offers in self._offered.items():
            if any(offer.digest == base.digest for offer in offers):
                holders.append(peer)
        return holders

    async def newest(self) -> list[Base]:
        """Return each chain's newest state at an outer step that all chains have reached.

        Raises:
            NetworkError: No peer offers a state.
        """
        if self._phase.state != "running":
            return list(self._phase.bases)
        answers = await asyncio.gather(*map(self._ask, self._phase.chain_ids))
        self.has_archive = all(any(map(one.get, self._bootstrap)) for one in answers)
        chains = [agreed(one, self._bootstrap) for one in answers]
        if steps := set.intersection(*map(set, chains)):
            return [offered[max(steps)] for offered in chains]
        raise NetworkError(
            "no peer that answers has the run's current state; start a node or an archive whose state folder has it; "
            "`atoll run rewind` continues from an earlier one"
        )

    async def at(self, outer_step: int) -> list[Base]:
        """Return each chain's state after an outer step. One that leads to the current model is preferred.

        Raises:
            UsageError: Nobody can serve that state. The message lists the steps that can be restored.
        """
        ranges: list[tuple[int, int]] = []
        has_archive, indices = False, range(self._phase.first.stages.count)
        for peer in self._archives:
            with contextlib.suppress(TransportError):
                found = await self._points(peer, outer_step)
                if found.bases:
                    self._offered = {(peer, base.chain): [base] for base in found.bases}
                    return list(found.bases)
                ranges, has_archive = [*ranges, *found.ranges], True
        chains = await asyncio.gather(*map(self._along_line, indices))
        ranges += [(step, step) for step in set.intersection(*map(set, chains))]
        if outer_step > max(last for _, last in ranges):  # This undoes a rewind that went too far.
            chains = await asyncio.gather(*map(self._abandoned, indices))
        if all(outer_step in offered for offered in chains):
            return [offered[outer_step] for offered in chains]
        choose = f"choose one of these: {describe_ranges(ranges)}"
        more = "" if has_archive else ". Nodes keep only their last checkpoints, and no archive has answered"
        raise UsageError(f"outer step {outer_step} cannot be restored; {choose}{more}")

    async def restorable(self, outer_step: int) -> int:
        """Return the newest step up to ``outer_step`` that :meth:`at` can find. Step 0 can always be restored."""
        chains = await asyncio.gather(*map(self._along_line, range(self._phase.first.stages.count)))
        ranges = [(step, step) for step in set.intersection(*map(set, chains))]
        for peer in self._archives:
            with contextlib.suppress(TransportError):
                ranges += (await self._points(peer)).ranges
        return max(min(last, outer_step) for first, last in ranges if first <= outer_step)

    async def _points(self, peer: PeerId, outer_step: int | None = None) -> RestorePoints:
        return await ask_points(self._transport, peer, outer_step)

    async def _abandoned(self, index: int) -> dict[int, Base]:
        """Return the offered states of the recent phases, including those that a later phase has left behind."""
        found: dict[int, Base] = {}
        for phase in [phase for phase in self._phase.line if phase.state == "running"][-KEPT_PHASES:]:
            found |= likeliest(await self._ask(phase.chain_ids[index]), self._bootstrap)
        return found

    async def _along_line(self, index: int) -> dict[int, Base]:
        """Return the offered states of one of the chains by outer step, without those that were abandoned."""
        found: dict[int, Base] = {}
        for chain, end in segments(self._phase, index)[-KEPT_PHASES:]:
            offered = likeliest(await self._ask(chain.run_id), self._bootstrap)
            found |= {step: base for step, base in offered.items() if end is None or step <= end.head.outer_step}
        if self._phase.state != "running":
            found[self._phase.bases[index].head.outer_step] = self._phase.bases[index]
        if 0 not in found:
            found[0] = base_at(
                self._phase.first.chains[index], GENESIS, NO_DIGEST, 0, 0
            )  # Every node can build the initial weights.
        return found

    async def _ask(self, chain: bytes) -> Answers:
        answers: dict[PeerId, list[Base]] = {}

        async def ask(peer: PeerId) -> None:
            async with self._turns[peer]:
                # The run goes on while an answer is awaited, so later questions skip the peers that gave none.
                if peer not in self._silent:
                    try:
                        answers[peer] = await ask_offers(self._transport, peer, chain, PATIENCE)
                    except TransportError:
                        self._silent.add(peer)

        if self._silent == self._turns.keys():
            self._silent.clear()
        await asyncio.gather(*map(ask, self._turns))
        self._offered |= {(peer, chain): answers.get(peer, ()) for peer in self._turns}
        return answers


def _votes(answers: Answers, trusted: Collection[PeerId]) -> Counter[Base]:
    """Count the peers that offer each state. A trusted peer counts as much as all peers together."""
    votes: Counter[Base] = Counter()
    for peer, bases in answers.items():
        votes.update(dict.fromkeys(bases, len(answers) if peer in trusted else 1))
    return votes


def agreed(answers: Answers, trusted: Collection[PeerId]) -> dict[int, Base]:
    """Return the states that a trusted peer offers, and later ones that most peers with a commit offer, by step."""
    holders = sum(any(base.head.height for base in bases) for bases in answers.values())
    vouched = [base for peer in trusted for base in answers.get(peer, ())]
    reached = max((base.head.outer_step for base in vouched), default=-1)
    votes = _votes(answers, ())
    later = [base for base, count in votes.items() if 2 * count > holders and base.head.outer_step > reached]
    accepted = sorted([*vouched, *later], key=lambda base: (base.head.weight, base.head.height, votes[base]))
    return {base.head.outer_step: base for base in accepted}


def likeliest(answers: Answers, trusted: Collection[PeerId]) -> dict[int, Base]:
    """Return, by outer step, the state with most votes. Few peers may have kept an old one, so any number will do."""
    return {base.head.outer_step: base for base, _ in reversed(_votes(answers, trusted).most_common())}
