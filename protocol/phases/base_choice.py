"""Finds the states from which a run's next phase can start: the newest one, or that of an earlier outer step.

An offer is only a claim, and the owner's signature makes it the run's state. So a state counts only if somebody
*vouches* for it: a quorum of nodes, or signed commits. Nodes behind NAT answer only through the server's relay, so
their silence gives the server's word no weight.
"""

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from atoll.protocol.archive.restore_points import RestorePoints, ask_points, describe_ranges, segments
from atoll.protocol.base.errors import NetworkError, TransportError, UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.identity import Ed25519Signer, Signer
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId, Transport

from .archived import ArchivedStates
from .attested import AttestedStates, may_read_commits, start_of
from .offers import ask_offers

PATIENCE = 10.0
ASKED = 16
KEPT_PHASES = 3
"""The number of recent phases about which nodes are asked. Only an archive has the states of older ones."""
MAX_UNPROVEN = 3
"""The offers of a chain that a node may fail to prove before it is asked no more. An honest one fails for its head."""
Answers = Mapping[PeerId, Sequence[Base]]
Candidates = dict[int, list[Base]]
"""By outer step, the states on offer, from the most to the least likely."""


class BaseFinder:
    """Asks a run's peers which states they can serve, and returns only those for which somebody vouches.

    Args:
        transport: The run's transport.
        phase: The newest phase.
        bootstrap: The bootstrap peers.
        others: Further peers to ask.
        verifier: Verifies the signatures of commits.
        believes_archives: Whether an archive's word counts unless most nodes contradict it, as for its own server.
        on_download: Receives the size of a state that is downloaded to compute the newest one.
    """

    def __init__(
        self,
        transport: Transport,
        phase: Phase,
        bootstrap: Sequence[PeerId],
        others: Sequence[PeerId],
        verifier: Signer | None = None,
        *,
        believes_archives: bool = False,
        on_download: Callable[[int], None] = lambda size: None,
    ) -> None:
        self._transport = transport
        self._phase = phase
        self._bootstrap = bootstrap
        self._archives = bootstrap
        self._verifier = verifier or Ed25519Signer.generate()
        self._believes_archives = believes_archives
        self._archived = ArchivedStates(transport, self._verifier, phase, on_download)
        self._turns = {peer: asyncio.Lock() for peer in [*bootstrap, *others]}
        """A peer is asked about one chain at a time, because it accepts only a few streams from a stranger."""
        self._silent: set[PeerId] = set()
        self._offered: dict[tuple[PeerId, bytes], Sequence[Base]] = {}
        """The last answer of each peer about each chain."""
        self._unproven: Counter[tuple[PeerId, bytes]] = Counter()
        """How many states of its last answer each peer has failed to prove."""
        self._attested: set[Base] = set()
        """The states that a signed commit has proven."""
        self.has_archive = False
        """Whether a bootstrap peer offered a state of every chain when :meth:`newest` last asked."""
        self.warning = ""
        """Whose word the last result of :meth:`newest` or :meth:`at` rests on, or an empty string."""
        self.is_proven = True
        """Whether anything but a server's word vouches for that result."""
        self.committed_step = 0
        """The outer step to which an archive's signed commits led when :meth:`newest` last asked, or else 0."""

    def holders(self, base: Base) -> list[PeerId]:
        """Return the peers whose last answer offered this state."""
        holders = []
        for (peer, _), offers in self._offered.items():
            if any(offer.digest == base.digest for offer in offers):
                holders.append(peer)
        return holders

    async def newest(self, *, needs_digests: bool = True) -> list[Base]:
        """Return each chain's newest state at an outer step that all chains have reached.

        Without ``needs_digests``, only the heads and counters are proven, so no state is downloaded.

        Raises:
            NetworkError: No peer offers a state for which somebody vouches.
        """
        self.warning, self.is_proven, self.committed_step = "", True, 0
        if self._phase.state != "running":
            return list(self._phase.bases)
        chains = await self._agreed()
        steps = sorted(common_steps(chains), reverse=True)
        bases = None
        for step in steps:
            if (bases := await self._vouched_at(step, chains)) is not None:
                break
        if bases is not None and self._is_settled(bases):
            # A node that rests and the archive can be a quorum for a state that the others have long left.
            is_old = steps[0] > _step_of(bases) + 1 + self._phase.manifest.round.in_flight
            if is_old and self.has_archive:
                return await self._newest_by_commits(bases, needs_digests) or bases
            return bases
        if self.has_archive:
            if (proven := await self._newest_by_commits(bases, needs_digests)) is not None:
                return proven
            if not self.committed_step and (claimed := self._newest_on_word(steps, chains, bases)) is not None:
                return claimed
        if bases is None:
            raise NetworkError(
                f"nobody who answers proves the run's current state; start a server or {self.quorum_in_words()} with "
                f"the state folders that have it; {rewind_command(self._phase)} continues from an earlier one"
            )
        if self.committed_step or _has_commit(offered[steps[0]][0] for offered in chains):
            self._warn_of_few_nodes(bases)
        elif self.has_archive and self._phase.number and not self._has_node_answered():
            servers = _named(self._servers_offering(bases))
            self.warning = (
                f"no node has answered, so it is the word of {servers} alone that there has been no round since outer "
                f"step {_step_of(bases)}"
            )
        return bases

    def _is_settled(self, bases: Sequence[Base]) -> bool:
        """Return whether no archive's commits need to be read. Any newcomer offers the start of a chain."""
        if self._believes_archives and self.has_archive:
            return True
        return _has_commit(bases) and all(map(self._has_quorum, bases))

    async def _newest_by_commits(self, vouched: Sequence[Base] | None, needs_digests: bool) -> list[Base] | None:
        """Return the states to which an archive's commits lead, whatever it offers, unless ``vouched`` are later.

        Raises:
            NetworkError: It has a last commit that is rounds ahead of ``vouched``, but proves no state near it.
        """
        tips: dict[PeerId, list[Base]] = {}
        for peer in self._bootstrap:
            if peer not in self._silent and (found := await self._archived.tips(peer)) is not None:
                tips[peer] = found
        reached = -1 if vouched is None else _step_of(vouched)
        self.committed_step = max(map(_step_of, tips.values()), default=0)
        for peer in sorted(tips, key=lambda peer: _step_of(tips[peer]), reverse=True):
            if _step_of(tips[peer]) < reached:
                break
            bases = await self._archived.newest(peer, tips[peer]) if needs_digests else tips[peer]
            if bases is not None and _step_of(bases) >= reached:
                self._warn_of_commits(peer, bases)
                return bases
        if vouched is not None and any(
            all(map(self._is_rounds_behind, vouched, found, strict=False)) for found in tips.values()
        ):
            raise NetworkError(
                f"signed rounds lead to outer step {self.committed_step}, and those that answer prove only the state "
                f"of {reached}; try again, start {self.quorum_in_words()} that trained it, or give up the later steps "
                f"with {rewind_command(self._phase, reached)}"
            )
        return None

    def _newest_on_word(
        self, steps: Sequence[int], chains: Sequence[Candidates], vouched: Sequence[Base] | None
    ) -> list[Base] | None:
        """Return the newest states of an archive that has supplied no commit, if an access list explains that.

        Raises:
            NetworkError: It withholds the commits, and ``vouched`` are rounds behind its claim.
        """
        claimed = next(filter(None, (self._archived_at(step, chains) for step in steps)), None)
        if claimed is None or not _has_commit(claimed):
            return None
        if vouched is not None and _step_of(vouched) >= _step_of(claimed):
            return None
        servers = self._servers_offering(claimed)
        if not may_read_commits(self._phase.manifest, self._transport.peer_id):
            return self._on_word(servers, claimed)
        if (
            vouched is not None
            and _has_commit(vouched)
            and not any(map(self._is_rounds_behind, vouched, claimed, strict=False))
        ):
            return None
        step = _step_of(claimed)
        raise NetworkError(
            f"the state of outer step {step} is only the word of {_named(servers)}, which has supplied no signed "
            f"round; try again, start {self.quorum_in_words()} that trained it, or accept that word with "
            f"{rewind_command(self._phase, step, names_settings=True)}"
        )

    def _is_rounds_behind(self, base: Base, other: Base) -> bool:
        """Return whether more commits lie between two states than the timing of two answers can explain."""
        missed = other.head.height - base.head.height
        return base.chain == other.chain and missed > 1 + self._phase.manifest.round.in_flight

    async def is_archive_behind(self, bases: Sequence[Base]) -> bool:
        """Ask the peers again, and return whether there is an archive, but none that offers all of these states."""
        await self._agreed()
        return self.has_archive and not all(self._servers_offering([base]) for base in bases)

    def archived_step(self) -> int:
        """Return the newest outer step that the servers offered for every chain when they were last asked."""
        steps = dict.fromkeys(self._phase.chain_ids, 0)
        for (peer, chain), offers in self._offered.items():
            if peer in self._bootstrap and chain in steps:
                steps[chain] = max([steps[chain], *(offer.head.outer_step for offer in offers)])
        return min(steps.values())

    async def _agreed(self) -> list[Candidates]:
        """Return, for each chain, the states that an archive or most nodes offer."""
        answers = await asyncio.gather(*map(self._ask, self._phase.chain_ids))
        self.has_archive = all(any(map(one.get, self._bootstrap)) for one in answers)
        chains = []
        for offers in answers:
            found: Candidates = defaultdict(list)
            by_nodes = {peer: bases for peer, bases in offers.items() if peer not in self._bootstrap}
            # The nodes' own states come second, for the case that they contradict the archive.
            for states in agreed(offers, self._bootstrap), agreed(by_nodes, ()):
                for step, base in states.items():
                    found[step].append(base)
            chains.append(found)
        return chains

    # --- whose word a state is

    def _warn_of_few_nodes(self, chosen: Sequence[Base], *remarks: str) -> None:
        """Warn that only commits vouch for the chosen states. They do not show that there are no later ones."""
        cause = (
            f"too few nodes confirm the newest state, so the run continues from outer step {_step_of(chosen)}, which "
            "signed rounds attest"
        )
        advice = f"To keep any later work, first start {self.quorum_in_words()} that trained it"
        self.warning = ". ".join([cause, *remarks, advice])

    def _warn_of_commits(self, server: PeerId, chosen: Sequence[Base]) -> None:
        """Warn of what the states that a server's commits prove leave open."""
        remarks = []
        if _step_of(chosen) < self.committed_step:
            remarks.append(f"The result of outer step {self.committed_step} was not checked, so it is trained again")
        if self.committed_step < self._phase.manifest.outer_steps:
            remarks.append(f"That there are no later rounds is the word of {_named([server])}")
        if any(self._is_contradicted(base, [server]) for base in chosen):
            remarks.append(f"The server {server} offers another state, so it may be stolen or damaged")
        if remarks:
            self._warn_of_few_nodes(chosen, *remarks)

    def _on_word(self, servers: Sequence[PeerId], claimed: Sequence[Base]) -> list[Base]:
        """Return states that nothing proves, and warn of that."""
        self.is_proven = False
        self.warning = (
            f"the state of outer step {_step_of(claimed)} is only the word of {_named(servers)}: neither a signed "
            "round nor enough nodes confirm it. A stolen server could choose any weights here"
        )
        return list(claimed)

    def _servers_offering(self, bases: Sequence[Base]) -> list[PeerId]:
        return [peer for peer in self._bootstrap if any(peer in self._offering(base) for base in bases)]

    def _has_node_answered(self) -> bool:
        nodes = {peer for (peer, _), offers in self._offered.items() if offers and peer not in self._bootstrap}
        return any(self._phase.manifest.admits(peer, self._transport.passes) for peer in nodes)

    def _is_contradicted(self, base: Base, peers: Iterable[PeerId]) -> bool:
        """Return whether one of these peers offers other weights for the same outer step of a chain."""
        for peer in peers:
            offers = self._offered.get((peer, base.chain), ())
            digests = {offer.digest for offer in offers if offer.head.outer_step == base.head.outer_step}
            if digests and base.digest not in digests:
                return True
        return False

    def quorum_in_words(self) -> str:
        """Return who has to offer a state that no commit follows, such as ``3 nodes``."""
        manifest = self._phase.manifest
        nodes = "a node" if manifest.round.quorum == 1 else f"{manifest.round.quorum} nodes"
        return f"{nodes} of each stage" if manifest.stages.count > 1 else nodes

    # --- earlier states

    async def at(self, outer_step: int) -> list[Base]:
        """Return each chain's state after an outer step. One that leads to the current model is preferred.

        Raises:
            UsageError: Nobody can serve that state, or vouches for it. The message lists the steps on offer.
        """
        self.warning, self.is_proven = "", True
        answers: dict[PeerId, RestorePoints] = {}
        for peer in self._archives:
            with contextlib.suppress(TransportError):
                answers[peer] = await self.points(peer, outer_step)
        claims = {peer: found.bases for peer, found in answers.items() if found.bases}
        if (bases := await self._restored(claims, outer_step, may_replay=False)) is not None:
            return bases
        indices = range(self._phase.first.stages.count)
        chains = await asyncio.gather(*map(self._along_line, indices))
        steps = common_steps(chains)
        ranges = [span for found in answers.values() for span in found.ranges]
        ranges += [(step, step) for step in steps - {outer_step}]
        bases = await self._vouched_at(outer_step, chains) or await self._restored(claims, outer_step, may_replay=True)
        if bases is None and all(last < outer_step for _, last in ranges):  # This undoes a rewind that went too far.
            abandoned = await asyncio.gather(*map(self._abandoned, indices))
            bases = await self._vouched_at(outer_step, abandoned)
            if outer_step not in steps:
                chains = abandoned
        bases = bases or self._earlier_on_word(outer_step, claims, chains)
        if bases is not None:
            return bases
        choose = f"choose one of these: {describe_ranges(ranges)}"
        if outer_step in steps:
            raise UsageError(
                f"outer step {outer_step} cannot be restored, because neither a signed round nor enough nodes confirm "
                f"it; start a server or {self.quorum_in_words()} that trained it, or {choose}"
            )
        more = (
            ""
            if answers
            else ". Nodes keep only their last checkpoints, and no server with the run's history has answered"
        )
        raise UsageError(f"outer step {outer_step} cannot be restored; {choose}{more}")

    async def _restored(self, claims: Answers, outer_step: int, *, may_replay: bool) -> list[Base] | None:
        """Return the states that an archive's commits prove for an outer step that it claims to restore."""
        for peer, claimed in claims.items():
            tips = await self._tips(peer)
            bases = await self._archived.instead_of(peer, claimed, outer_step, tips, may_replay=may_replay)
            if bases is not None:
                self._offered = {(peer, base.chain): [base] for base in bases}
                return bases
        return None

    async def _tips(self, peer: PeerId) -> Sequence[Base] | None:
        """Return the commits of the running phase below which an archive's states are read."""
        return await self._archived.tips(peer) if self._phase.state == "running" else None

    def _earlier_on_word(self, outer_step: int, claims: Answers, chains: Sequence[Candidates]) -> list[Base] | None:
        """Return the states that an archive names for an outer step without proof, unless a node contradicts it."""
        nodes = [peer for peer in self._turns if peer not in self._bootstrap]
        for peer, claimed in claims.items():
            is_possible = len(claimed) == len(chains) and all(base.head.outer_step <= outer_step for base in claimed)
            if is_possible and not any(self._is_contradicted(base, nodes) for base in claimed):
                self._offered = {(peer, base.chain): [base] for base in claimed}
                return self._on_word([peer], claimed)
        offered = self._archived_at(outer_step, chains)
        return None if offered is None else self._on_word(self._servers_offering(offered), offered)

    async def restorable(self, outer_step: int) -> int:
        """Return the newest step up to ``outer_step`` that :meth:`at` can find. Step 0 can always be restored."""
        archived = 0
        for peer in self._archives:
            with contextlib.suppress(TransportError):
                for first, last in (await self.points(peer)).ranges:
                    if first <= outer_step:
                        archived = max(archived, min(last, outer_step))
        chains = await asyncio.gather(*map(self._along_line, range(self._phase.first.stages.count)))
        for step in sorted(common_steps(chains), reverse=True):
            if archived < step <= outer_step and await self._vouched_at(step, chains) is not None:
                return step
        return archived

    async def points(self, peer: PeerId, outer_step: int | None = None) -> RestorePoints:
        """Return what an archive can restore. Raises :class:`TransportError`."""
        return await ask_points(self._transport, peer, outer_step)

    async def _abandoned(self, index: int) -> Candidates:
        """Return the offered states of the recent phases, including those that a later phase has left behind."""
        found: Candidates = defaultdict(list)
        running = [phase for phase in self._phase.line if phase.state == "running"]
        for phase in reversed(running[-KEPT_PHASES:]):
            for base in _by_votes(await self._ask(phase.chain_ids[index]), self._bootstrap):
                found[base.head.outer_step].append(base)
        return found

    async def _along_line(self, index: int) -> Candidates:
        """Return the offered states of one of the chains, without those that were abandoned."""
        found: Candidates = defaultdict(list)
        if self._phase.state != "running":
            found[self._phase.bases[index].head.outer_step].append(self._phase.bases[index])
        for chain, end in reversed(segments(self._phase, index)[-KEPT_PHASES:]):
            for base in _by_votes(await self._ask(chain.run_id), self._bootstrap):
                if end is None or base.head.outer_step <= end.head.outer_step:
                    found[base.head.outer_step].append(base)
        found[0].append(start_of(self._phase.first.chains[index]))  # Every node can build the initial weights.
        return found

    # --- who vouches for a state

    async def _vouched_at(self, outer_step: int, chains: Sequence[Candidates]) -> list[Base] | None:
        """Return the likeliest state of each chain for which somebody vouches, or None if a chain has none."""
        found = []
        for candidates in chains:
            for base in candidates.get(outer_step, ()):
                if await self._is_vouched(base):
                    found.append(base)
                    break
            else:
                return None
        return found

    async def _is_vouched(self, base: Base) -> bool:
        if base == start_of(self._chain_of(base)):
            return True
        if base in self._phase.bases:  # A pause that is only a claim is never this finder's phase.
            return True
        if self._believes_archives and self._is_archived(base):
            return True
        return self._has_quorum(base) or await self._is_attested(base)

    def _archived_at(self, outer_step: int, chains: Sequence[Candidates]) -> list[Base] | None:
        """Return the state that an archive offers for each chain, or None if a chain has none."""
        found = [next(filter(self._is_archived, candidates.get(outer_step, ())), None) for candidates in chains]
        return list(filter(None, found)) if all(found) else None

    def _is_archived(self, base: Base) -> bool:
        """Return whether an archive offers a state, and at most half of the nodes with a commit do not."""
        offering = self._offering(base)
        if not any(peer in self._bootstrap for peer in offering):
            return False
        nodes = [peer for peer in self._turns if peer not in self._bootstrap]
        trained = [peer for peer in nodes if _has_commit(self._offered.get((peer, base.chain), ()))]
        return 2 * sum(peer in offering for peer in trained) >= len(trained)

    def _has_quorum(self, base: Base) -> bool:
        """Return whether as many owners offer a state as a commit needs members. They could sign any state anyway."""
        chain = self._chain_of(base)
        passes = self._transport.passes
        admitted = [peer for peer in self._offering(base) if chain.admits(peer, passes)]
        if all(peer in self._bootstrap for peer in admitted):  # Not even a quorum of 1 leaves it to the server.
            return False
        boxes = {chain.box_of(peer, passes) for peer in admitted}
        return len(boxes) >= chain.round.quorum

    async def _is_attested(self, base: Base) -> bool:
        """Return whether a state is proven, if necessary by a node that offers it and has the next commit."""
        for peer in self._offering(base):
            if base in self._attested or self._unproven[peer, base.chain] >= MAX_UNPROVEN:
                continue
            async with self._turns[peer]:
                proven = await self._attested_by(peer, self._chain_of(base)).at(base.head.height)
            if proven == base:
                self._attested.add(base)
            else:
                self._unproven[peer, base.chain] += 1
        return base in self._attested

    def _attested_by(self, peer: PeerId, chain: Manifest) -> AttestedStates:
        if peer in self._archives:
            return self._archived.source(peer, chain)
        return AttestedStates(self._transport, self._verifier, chain, peer, is_archive=False)

    def _offering(self, base: Base) -> list[PeerId]:
        """Return the peers whose last answer has exactly this base, with its commit and its counters."""
        return [peer for peer in self._turns if base in self._offered.get((peer, base.chain), ())]

    def _chain_of(self, base: Base) -> Manifest:
        phase = self._phase.holding(base)
        assert phase is not None
        return phase.manifest.chains[phase.chain_ids.index(base.chain)]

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
        for peer in answers:
            del self._unproven[peer, chain]
        return answers


def peers_to_ask(phase: Phase) -> int:
    """Return how many nodes of each chain to ask, so that a quorum answers although half of them do not."""
    return max(ASKED, 2 * phase.manifest.round.quorum)


def rewind_command(phase: Phase, outer_step: int | None = None, *, names_settings: bool = False) -> str:
    """Return the command that rewinds a run, for an error message. An outdated run refuses the usual one."""
    if phase.needs_upgrade:
        return f"`atoll run upgrade --rewind {'STEP' if outer_step is None else outer_step}`"
    command = "`atoll run rewind`" if outer_step is None else f"`atoll run rewind --to {outer_step}`"
    return f"{command}, which takes new settings too" if names_settings else command


def _step_of(bases: Iterable[Base]) -> int:
    return min(base.head.outer_step for base in bases)


def _named(servers: Sequence[PeerId]) -> str:
    return f"the server {' and '.join(servers)}"


def _has_commit(bases: Iterable[Base]) -> bool:
    return any(base.head.height for base in bases)


def common_steps(chains: Iterable[Iterable[int]]) -> set[int]:
    """Return the outer steps that all chains have."""
    return set.intersection(*map(set, chains))


def _votes(answers: Answers, trusted: Collection[PeerId]) -> Counter[Base]:
    """Count the peers that offer each state. A trusted peer counts as much as all peers together."""
    votes: Counter[Base] = Counter()
    for peer, bases in answers.items():
        votes.update(dict.fromkeys(bases, len(answers) if peer in trusted else 1))
    return votes


def agreed(answers: Answers, trusted: Collection[PeerId]) -> dict[int, Base]:
    """Return the states that a trusted peer offers, and later ones that most peers with a commit offer, by step."""
    holders = sum(map(_has_commit, answers.values()))
    vouched = [base for peer in trusted for base in answers.get(peer, ())]
    reached = max((base.head.outer_step for base in vouched), default=-1)
    votes = _votes(answers, ())
    later = [base for base, count in votes.items() if 2 * count > holders and base.head.outer_step > reached]
    accepted = sorted([*vouched, *later], key=lambda base: (base.head.weight, base.head.height, votes[base]))
    return {base.head.outer_step: base for base in accepted}


def _by_votes(answers: Answers, trusted: Collection[PeerId]) -> list[Base]:
    return [base for base, _ in _votes(answers, trusted).most_common()]
