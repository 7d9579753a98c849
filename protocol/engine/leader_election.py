"""Leader election: the order in which candidates coordinate the next round, as one peer sees it."""

from __future__ import annotations

from collections.abc import Collection
from itertools import takewhile
from statistics import median_high

from atoll.protocol.averaging.roster_builder import Calling
from atoll.protocol.base import waits
from atoll.protocol.rules.cost import links_of
from atoll.protocol.rules.leader_order import put_back, rank
from atoll.protocol.wire.messages import Seal
from atoll.protocol.wire.transport import PeerId

from .conduct.penalties import Role
from .context import Context
from .head_tracker import HeadTracker

BUSY = "it has claimed to be busy with a round that never came"
SLOWER = 0.8
"""A slow member goes last in the order only if it states less than this share of the median rate."""
LED_RECENTLY = 64
"""The commits after one of its own during which a peer may coordinate only in its turn. Otherwise a peer that always
calls first could choose the members of every round."""


class LeaderElection:
    """Orders the candidates for coordinator, and notes who has failed in that role."""

    def __init__(self, core: Context, heads: HeadTracker) -> None:
        self._context = core
        self._head_tracker = heads
        self._transport = core.transport
        self._me = core.me
        self._messenger = core.messenger
        self._directory = core.directory
        self._flights = core.flights
        self._silence = core.silence
        self._penalties = core.penalties
        self.voids: dict[PeerId, int] = {}
        """Per peer, the rounds that it coordinated on this base and that were aborted."""
        self._held: dict[PeerId, float] = {}
        """Per coordinator, the seconds that we waited for seals that never came, since its last commit."""
        self._busy: dict[PeerId, tuple[float, PeerId]] = {}
        """The peers that claim to be busy on this base, each with the time of its first claim and the coordinator
        named."""
        self.callers: dict[PeerId, None] = {}
        """The peers that have sent invitations on this base and have not given up."""
        self.ready_since: float | None = None
        """The time since which this peer has reported that it is ready."""
        self.slow: set[PeerId] = set()
        """The peers that were slow members in the last round that averaged with them."""
        self._demoted: set[PeerId] = set()
        """Those of them whose own stated links are slow, if another member can be called, perhaps through a relay."""
        self._stated: dict[str, bool] = {}
        """Whether each member of the last committed roster is reachable."""
        self._deadline = 0.0
        """The seconds that were allowed for the last committed round that averaged."""
        self.rosters = core.rosters
        self._led: dict[PeerId, int] = {}
        """Per coordinator, the height of its last commit."""
        self.liars: Collection[PeerId] = ()
        """The peers that are passed over for good."""
        self._ranks: dict[PeerId, bytes] = {}
        self._ranked: tuple[list[PeerId] | None, bool, list[PeerId]] = (None, True, [])
        """A cache of the order: the directory's candidates, our own reachability, and the sorted result."""

    def ordered(self) -> list[PeerId]:
        """Return all candidates, including this peer, in leader order. The caller must not modify the list."""
        candidates, reachable = self._directory.candidates(), self._reachable
        if candidates is not self._ranked[0] or reachable is not self._ranked[1]:
            self._ranked = (candidates, reachable, sorted([*candidates, self._me], key=self._place))
        away = [*self._messenger.unreachable(), *self._penalties.of(Role.COORDINATOR), *self.liars]
        return put_back(self._ranked[2], self.voids, away)

    def contacts(self, count: int) -> list[PeerId]:
        """Return all other candidates, or in a crowd the first ``count`` with and without this peer's penalties."""
        ordered = self.ordered()
        peers = [*ordered[:count], *self._ranked[2][:count]] if self._context.is_crowded else ordered
        return [peer for peer in dict.fromkeys(peers) if peer != self._me]

    @property
    def _reachable(self) -> bool:
        """Whether this peer is reachable as far as others know.

        Using a newer value would give us a different order from theirs, and two peers could wait for each other.
        """
        return self._context.reachable is (self._transport.now() >= self._context.told_at)

    def _place(self, peer: PeerId) -> tuple[bool, bool, bytes]:
        """Return a peer's sort key.

        A slow link would need long to send the roster to everybody, so it comes last if the others can do without it.
        Otherwise unreachable peers come last, because they need a relay to connect to each other.
        """
        return peer in self._demoted, not self._can_be_dialled(peer), self._rank(peer)

    def _can_be_dialled(self, peer: PeerId) -> bool:
        """Return what the last roster says, because all peers read the same one. Their records differ in age."""
        if peer in self._stated:
            return self._stated[peer]
        known = self._directory.known.get(peer)
        return known.record.reachable if known is not None and known.record is not None else self._reachable

    def _rank(self, peer: PeerId) -> bytes:
        known = self._ranks.get(peer)
        if known is None:
            base = self._context.head.id
            if self._flights.several:
                # Heads differ briefly while rounds overlap, so rank by slot to keep the order the same everywhere.
                at = self._flights.next(self._context.head)
                base = (self._context.head.outer_step if at is None else at).to_bytes(32, "big")
            known = self._ranks[peer] = rank(self._context.manifest.run_id, base, peer)
        return known

    def void(self, coordinator: PeerId) -> None:
        """Record that a round coordinated by this peer on the current base was aborted."""
        self.voids[coordinator] = self.voids.get(coordinator, 0) + 1

    def committed(self, coordinator: PeerId) -> None:
        """Record that a coordinator's round was committed. Those who said that they were busy with it were right."""
        self._led[coordinator] = self._context.head.height
        self._held.pop(coordinator, None)
        for peer, (_, named) in self._busy.items():
            if named == coordinator:
                self._penalties.excuse(peer, Role.MEMBER)

    def outvoted(self, seal: Seal) -> None:
        """Forgive a coordinator whose round most peers have joined without us. Refusing it costs only our own work."""
        is_absent = all(member.peer != self._me for member in seal.members)
        if is_absent and 2 * len(seal.members) > len(self._directory.candidates()) + 1:
            self._penalties.excuse(PeerId(seal.coordinator), Role.COORDINATOR)

    def note_slow(self, seal: Seal) -> None:
        """Remember which members of a committed roster were slow, and pass it on to :attr:`rosters`."""
        self.rosters.note(seal)
        self._stated = {member.peer: member.reachable for member in seal.members}
        if seal.parts:
            self._deadline = seal.deadline
            peers = [PeerId(member.peer) for member in seal.members]
            self.slow = self.slow.difference(peers) | {peers[member] for member in seal.slow}
            relayed = self._context.relay_of(seal.members).reserved
            awaited = (member for member in seal.members if member.peer not in self.slow)
            can_spare_them = any(member.reachable or member.peer in relayed for member in awaited)
            # A coordinator could otherwise move its rivals to the end by listing them as slow.
            links = links_of(seal.members)
            upload, download = (SLOWER * median_high(rates) for rates in zip(*links, strict=True))
            slower = {peers[n] for n in seal.slow if links[n].upload < upload or links[n].download < download}
            self._demoted = (self._demoted & self.slow).difference(peers) | slower if can_spare_them else set()

    def lags(self, peer: PeerId) -> bool:
        """Return whether a peer is probably still downloading what led to our head, and is not to be waited for."""
        if self._context.manifest.round.pace != "majority" or self._head_tracker.is_here(peer):
            return False
        known = self._directory.known.get(peer)
        return peer in self.slow or (known is not None and known.record is not None and known.record.state == "joining")

    def next_place(self) -> None:
        """Discard the cached order, because the next round is for another outer-step slot."""
        self._ranks.clear()
        self._ranked = (None, True, [])

    def new_head(self) -> None:
        """Reset the per-base state after the head has changed."""
        self.voids.clear()
        self.callers.clear()
        self._busy.clear()
        self.next_place()

    def forget(self, peer: PeerId) -> None:
        self._ranks.pop(peer, None)
        self.slow.discard(peer)
        self.rosters.forget(peer)
        self._led.pop(peer, None)
        self._penalties.forget(peer)
        self._held.pop(peer, None)

    def held(self, coordinator: PeerId, seconds: float) -> None:
        """Record time spent waiting for a live coordinator that did not seal.

        An honest coordinator gives up occasionally, within two failure timeouts. One that does so repeatedly would keep
        this peer out of all rounds, so it is penalised.
        """
        self.callers.pop(coordinator, None)
        spent = self._held[coordinator] = self._held.get(coordinator, 0.0) + seconds
        if spent > waits.SEAL(self._silence):
            del self._held[coordinator]
            self._penalties.impose(coordinator, Role.COORDINATOR, "it has kept members waiting for a seal")

    def sealed(self, coordinator: PeerId, *, due: bool) -> None:
        """Record that a coordinator sealed a roster with this peer, and whether the round was due."""
        if not due:
            self._penalties.impose(coordinator, Role.COORDINATOR, "it has sealed a round before it was due")

    def _jumps_queue(self, caller: PeerId) -> bool:
        """Return whether a recent coordinator invites us although a candidate ahead of it is alive and at our head."""
        if self._context.manifest.round.contributors == 1:
            return False  # The members of such a run cannot outvote anybody, so it matters little who is left out.
        if self._led.get(caller, -LED_RECENTLY) + LED_RECENTLY <= self._context.head.height:
            return False
        ahead = takewhile(lambda peer: peer != caller, self.ordered())
        return any(peer == self._me or self._should_call(peer) for peer in ahead if peer not in self.slow)

    def _should_call(self, peer: PeerId) -> bool:
        return self._is_present(peer) and not self._penalties.has(peer, Role.CANDIDATE)

    def _is_present(self, peer: PeerId) -> bool:
        return self._head_tracker.is_here(peer) and self._messenger.silent_for(peer, 0.0) <= self._silence

    def neglected(self, coordinator: PeerId, seconds: float) -> None:
        """Penalise a coordinator that did nothing for its round for ``seconds``, which a slow link can make many."""
        self._penalties.impose(coordinator, Role.COORDINATOR, "it has neglected its round", wasted=seconds)

    def may_call(self, peer: PeerId, *, training: bool) -> bool:
        """Return whether we accept an invitation from ``peer`` now. ``training`` says whether we still have samples.

        Nobody is excluded for good: a peer that has waited long accepts any invitation.
        """
        # Whoever gets samples from a round has nothing to lose by joining it out of turn.
        return not (self._is_passed_over(peer) or (training and self._jumps_queue(peer))) or self.waited_long()

    def _is_passed_over(self, peer: PeerId) -> bool:
        return peer in self.liars or self._penalties.has(peer, Role.COORDINATOR)

    def waited_long(self) -> bool:
        """Return whether this peer has been ready for so long that the expected coordinator must have failed.

        Time during which a round may be running without room for this peer does not count.
        """
        return self.ready_for() > waits.OVERLOOKED(self._silence)

    def ready_for(self) -> float:
        """Return the seconds for which this peer has been ready for a round on this base."""
        if self.ready_since is None:
            return 0.0
        return self._transport.now() - max(self.ready_since, self._context.base_since, self._context.elsewhere_until)

    def idle_before(self, coordinator: PeerId) -> list[PeerId]:
        """Return the live candidates ahead of ``coordinator`` that are to blame for a long wait on this base.

        That is the first one that was expected to call, and those ahead of it. The others were waiting for it too.
        """
        if not self.waited_long():
            return []
        found = []
        for peer in takewhile(lambda peer: peer not in (coordinator, self._me), self.ordered()):
            if self._is_present(peer) and peer not in self.callers and peer not in self.slow:
                found.append(peer)
                if self._should_call(peer):
                    break
        return found

    def pass_over(self, idle: list[PeerId]) -> None:
        """Penalise the candidates that let a due round wait, unless they invite us before the next commit."""
        for peer in idle:
            if peer not in self.callers:
                self._penalties.miss(peer, Role.CANDIDATE, "it has not called a round in its turn")

    def earlier(self, a: PeerId, b: PeerId) -> bool:
        """Return whether candidate ``a`` comes before ``b`` on this base."""
        return (self.voids.get(a, 0), *self._place(a)) < (self.voids.get(b, 0), *self._place(b))

    def note_busy(self, calling: Calling) -> None:
        """Stop waiting for the peers that were busy with another round until our matchmaking ended."""
        for peer, named in calling.busy.items():
            if peer in calling.expected and peer not in calling.answered:
                self._busy.setdefault(peer, (self._transport.now(), named))
                self._penalties.miss(peer, Role.MEMBER, BUSY)

    def _is_under_way(self, calling: Calling) -> bool:
        """Return whether most members of the last roster are busy with one other round, which may still commit.

        On slow links that round can take many failure timeouts, and a rival on the same base would only fork the run.
        """
        if self._transport.now() >= self._context.base_since + self._deadline:
            return False
        for other in dict.fromkeys(calling.busy.values()):
            # That coordinator's own answer may be stuck behind its uploads.
            inside = {other, *(peer for peer, named in calling.busy.items() if named == other)}
            is_credible = other not in {self._me, *calling.entered, *calling.refused} and not self._is_passed_over(
                other
            )
            if is_credible and 2 * len(inside & self._stated.keys()) > len(self._stated):
                return True
        return False

    def gives_way(self, calling: Calling, *, over: bool = False) -> bool:
        """Return whether we should yield, because invited peers report having joined a coordinator earlier in order.

        Anybody can claim that and name any coordinator. A claim therefore counts only if it names a known peer that has
        not joined us, and only for one failure timeout per base. By then that coordinator's invitation or commit should
        have arrived.

        Args:
            calling: Our matchmaking.
            over: Whether all answers are in. We then always yield if more peers are busy than have joined, because our
                roster would be the smaller of two.
        """
        now = self._transport.now()
        if over and self._is_under_way(calling):
            return True
        # Yielding to a coordinator whose invitation we refuse would leave the round to the few who accept it.
        earlier = {
            peer: other
            for peer, other in calling.busy.items()
            if self.earlier(other, self._me) and not self._is_passed_over(other)
        }
        if over and len(earlier) > len(calling.entered) + 1:
            return True
        believed = False
        for peer, other in earlier.items():
            if other in calling.entered or other not in self._directory.known:
                continue
            since = max(self._busy.get(peer, (now, other))[0], self._messenger.epoch)
            self._busy[peer] = since, other
            if self._penalties.has(peer, Role.MEMBER):
                continue
            if now - since > self._silence:
                self._penalties.miss(peer, Role.MEMBER, BUSY)
            else:
                believed = True
        return believed


Succession = LeaderElection  # The released name.
