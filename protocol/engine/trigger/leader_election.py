"""Leader election: the order in which candidates coordinate the next round, as one peer sees it.

There is no vote. Each peer sorts the candidates by a hash of their ids and the outer step or the head (``_rank_seed``),
so peers at the same head mostly agree, and the order changes with every round. The first candidate calls the round.
Slow peers and those behind NAT come later, and so do those that have failed as coordinators. Peers may disagree about
that, so the order excludes nobody: a peer that has waited for long accepts any invitation. See docs/spec/protocol.md,
Who leads.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import takewhile
from typing import NamedTuple

import msgspec

from atoll.protocol.averaging.roster_builder import Calling
from atoll.protocol.base import waits
from atoll.protocol.engine.heads.head_tracker import HeadTracker
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.shared.penalties import Role
from atoll.protocol.rules.deadline import deadline_seconds
from atoll.protocol.rules.leader_order import put_back, rank
from atoll.protocol.wire.control_messages import Refuse
from atoll.protocol.wire.messages import Roster
from atoll.protocol.wire.transport import PeerId

from .roster_links import RosterLinks

HASTY = "it has started a round before it was due"
BUSY = "it has claimed to be busy with a round that never came"
LED_RECENTLY = 64
"""For this many commits after a peer has coordinated one, members refuse the invitations that it sends out of turn.
Otherwise a peer that always calls first could choose the members of every round."""
LEASE_ROUNDS = 4
"""The lease-only rounds that a peer may lead between two outer steps before it moves back. Each such commit resets the
timer after which others take over a due round, so the first candidate could otherwise hold up the run for ever."""
MOST_PASSES = 3
"""A peer that has failed more often on a base no longer makes way for a reachable one, which may be lying."""
TOLD_OF_PASS = 4
"""In a crowd, the number of candidates that are told when this peer passes its turn. One of them calls next."""


class _BusyClaim(NamedTuple):
    """A peer's claim that it has joined another coordinator."""

    since: float
    coordinator: PeerId


class LeaderElection:
    """Orders the candidates for coordinator, and notes who has failed in that role."""

    def __init__(self, context: Context, head_tracker: HeadTracker) -> None:
        self._context = context
        self._head_tracker = head_tracker
        self._transport = context.transport
        self._me = context.me
        self._messenger = context.messenger
        self._directory = context.directory
        self._flights = context.flights
        self._silence = context.silence
        self._penalties = context.penalties
        self.rosters = context.rosters
        self.ready_since: float | None = None
        """The time since which this peer has reported that it is ready."""
        self._unanswered_since: dict[PeerId, float] = {}
        """Per candidate, when we sent the first of the reports that it has not answered."""

        # What has happened on this base
        self.demotions: dict[PeerId, int] = {}
        """Per peer, its calls and rounds on this base that led to no commit."""
        self._seen_failures: Counter[PeerId] = Counter()
        """Per peer, the failures in ``demotions`` that we have seen ourselves, rather than been told of."""
        self.callers: dict[PeerId, None] = {}
        """The peers that have sent invitations on this base and have not given up."""
        self._busy_claims: dict[PeerId, _BusyClaim] = {}
        """The peers that have answered our invitations on this base with ``Busy``."""

        # What the committed rosters have shown
        self._links = RosterLinks(context)
        self._last_roster: dict[str, bool] = {}
        """The members of the last committed roster, and whether each is reachable."""
        self._last_deadline = 0.0
        """The seconds that were allowed for the last committed round that averaged, or an estimate before the first."""

        # The conduct of coordinators
        self._led_at_height: dict[PeerId, int] = {}
        """Per coordinator, the height of its last commit."""
        self._lease_rounds_led: Counter[PeerId] = Counter()
        """Per coordinator, its lease-only commits since the last outer step."""
        self._waited_in_vain: dict[PeerId, float] = {}
        """Per coordinator, the seconds that we waited for rosters that never came, since its last commit."""
        self.liars: Collection[PeerId] = ()
        """The proven liars. They are always last in the order, and are followed only after a long wait."""

        # Caches
        self._ranks: dict[PeerId, bytes] = {}
        self._sorted: list[PeerId] = []
        """All candidates by :meth:`_sort_key`, before those that have failed are moved back."""
        self._sorted_candidates: list[PeerId] | None = None
        """The directory's list from which that order was made."""
        self._sorted_as_reachable = True
        """Our own reachability at that time."""

    @property
    def slow(self) -> set[PeerId]:
        """The peers that were slow members in the last round that averaged with them."""
        return self._links.slow

    @slow.setter
    def slow(self, peers: set[PeerId]) -> None:
        self._links.slow = peers

    # --- the order

    def ordered(self) -> list[PeerId]:
        """Return all candidates, including this peer, in leader order. The caller must not modify the list."""
        candidates = self._directory.candidates()
        is_reachable = self._is_known_as_reachable()
        if candidates is not self._sorted_candidates or is_reachable is not self._sorted_as_reachable:
            self._sorted = sorted([*candidates, self._me], key=self._sort_key)
            self._sorted_candidates = candidates
            self._sorted_as_reachable = is_reachable
        last = [*self._messenger.unreachable(), *self._penalties.of(Role.COORDINATOR), *self.liars]
        return put_back(self._sorted, self.demotions, last)

    def earlier(self, a: PeerId, b: PeerId) -> bool:
        """Return whether candidate ``a`` comes before ``b``, in the part of the order on which peers mostly agree.

        Unlike :meth:`ordered`, it ignores our private knowledge: failed connections, penalties and proven liars.
        """
        return (self.demotions.get(a, 0), *self._sort_key(a)) < (self.demotions.get(b, 0), *self._sort_key(b))

    def contacts(self, count: int) -> list[PeerId]:
        """Return all other candidates, or in a crowd only the first ``count``.

        Others do not share our penalties, so the first ``count`` of the order that ignores failures are included too.
        """
        peers = self.ordered()
        if self._context.is_crowded:
            peers = [*peers[:count], *self._sorted[:count]]
        return [peer for peer in dict.fromkeys(peers) if peer != self._me]

    def _sort_key(self, peer: PeerId) -> tuple[int, bool, bool, bytes]:
        """Return a peer's place in the order, apart from its failures.

        Three things put a peer later, in this order of importance, and the hash breaks ties:

        1. It has led too many lease-only rounds (:data:`LEASE_ROUNDS`).
        2. Its link is slow, so it would need long to send the roster to everybody.
        3. It is behind NAT, so it needs a relay to reach others behind NAT. This is ignored at every fourth
           height, and while reachable coordinators miss peers. The only one would otherwise keep them out for good.
        """
        turns_used = self._lease_rounds_led[peer] // LEASE_ROUNDS
        needs_relay = self._links.prefers_open_ports and not self._can_be_dialled(peer)
        return turns_used, peer in self._links.demoted, needs_relay, self._rank(peer)

    def _can_be_dialled(self, peer: PeerId) -> bool:
        # Prefer the last roster, which is the same for all peers. Their copies of a peer's record differ in age.
        if peer in self._last_roster:
            return self._last_roster[peer]
        known = self._directory.known.get(peer)
        if known is not None and known.record is not None:
            return known.record.reachable
        # For this peer, use what others know of it. A peer without a record gets the same value, so the hash decides.
        return self._is_known_as_reachable()

    def _is_known_as_reachable(self) -> bool:
        """Return whether this peer is reachable as far as others know.

        Using a newer value would give us a different order from theirs, and two peers could wait for each other.
        """
        if self._transport.now() >= self._context.told_at:
            return self._context.reachable
        return not self._context.reachable  # It has just changed, and the others still have the old record.

    def _rank(self, peer: PeerId) -> bytes:
        """Return the hash that shuffles the candidates anew for each round."""
        peer_rank = self._ranks.get(peer)
        if peer_rank is None:
            peer_rank = rank(self._context.manifest.run_id, self._rank_seed(), peer)
            self._ranks[peer] = peer_rank
        return peer_rank

    def _rank_seed(self) -> bytes:
        head = self._context.head
        if not (self._flights.is_concurrent or self._context.manifest.is_elastic):
            return head.id
        # Seed with the outer-step slot instead of the head. A lease-only commit changes the head, so a peer could ask
        # for leases until it comes first. Peers' heads also differ briefly while several rounds are in flight.
        slot = self._flights.next(head)
        if slot is None:
            slot = head.outer_step
        return slot.to_bytes(32, "big")

    def reported_to(self, peers: Iterable[PeerId]) -> None:
        """Record that these candidates were sent a report, which each must answer."""
        for peer in peers:
            self._unanswered_since.setdefault(peer, self._transport.now())
            if self.is_unresponsive(peer):
                self._messenger.renew(peer)

    def answered(self, peer: PeerId) -> None:
        """Record that a candidate has answered a report."""
        self._unanswered_since.pop(peer, None)

    def is_unresponsive(self, peer: PeerId) -> bool:
        """Return whether a candidate has answered no report for a failure timeout, on whichever bases.

        It cannot call a round with us, even if its own messages arrive.
        """
        since = self._unanswered_since.get(peer)
        if since is None:
            return False
        since = max(since, self._messenger.epoch)  # Silence proves nothing while our own process has stalled.
        return self._transport.now() > since + self._silence

    def lags(self, peer: PeerId) -> bool:
        """Return whether a candidate is probably still catching up with our head, so that we do not await its call."""
        if self._context.manifest.round.pace != "majority" or self._head_tracker.is_here(peer):
            return False
        if peer in self.slow:
            return True
        claimed = self._head_tracker.claimed.get(peer)
        # A candidate answers our reports with its head. It lags if it lacks more commits than rounds can be in flight.
        has_answered = self._messenger.heard(peer) > self._context.base_since
        if has_answered and claimed is not None and claimed.height < self._context.head.height - self._flights.width:
            return True
        known = self._directory.known.get(peer)
        return known is not None and known.record is not None and known.record.state == "joining"

    # --- whose invitation a member accepts

    def may_call(self, peer: PeerId, *, training: bool) -> bool:
        """Return whether we accept an invitation from ``peer`` now. ``training`` says whether we still have samples.

        Nobody is excluded for good: a peer that has waited long accepts any invitation.
        """
        if self._is_passed_over(peer):
            return self.waited_long()
        # A peer without samples accepts a call out of turn, because it has nothing to lose and gets samples from it.
        if training and self._jumps_queue(peer):
            return self.waited_long()
        return True

    def _is_passed_over(self, peer: PeerId) -> bool:
        return peer in self.liars or self._penalties.has(peer, Role.COORDINATOR)

    def _jumps_queue(self, caller: PeerId) -> bool:
        """Return whether a recent coordinator invites us although a candidate ahead of it is alive and at our head."""
        if self._context.manifest.round.contributors == 1:
            return False  # Turns protect the honest majority, but members of such a run cannot outvote a liar anyway.
        # A peer that always called first would choose the members of every round, so only recent leaders must wait.
        led_at = self._led_at_height.get(caller)
        if led_at is None or self._context.head.height - led_at >= LED_RECENTLY:
            return False
        ahead = takewhile(lambda peer: peer != caller, self.ordered())
        return any(self._is_expected_to_call(peer) for peer in ahead if peer not in self.slow)

    def _is_expected_to_call(self, peer: PeerId) -> bool:
        if peer == self._me:
            return True
        return self._is_present(peer) and not self._penalties.has(peer, Role.CANDIDATE)

    def _is_present(self, peer: PeerId) -> bool:
        is_heard = self._messenger.silent_for(peer, 0.0) <= self._silence
        return is_heard and self._head_tracker.is_here(peer) and not self.is_unresponsive(peer)

    def waited_long(self) -> bool:
        """Return whether this peer has been ready for so long that the expected coordinator must have failed."""
        return self.ready_for() > waits.OVERLOOKED(self._silence)

    def ready_for(self) -> float:
        """Return the seconds for which this peer has been ready for a round on this base.

        Time during which a round may be running without room for this peer does not count.
        """
        if self.ready_since is None:
            return 0.0
        return self._transport.now() - max(self.ready_since, self._context.base_since, self._context.other_round_until)

    # --- when a coordinator yields to another

    def should_yield(self, calling: Calling, *, over: bool = False) -> bool:
        """Return whether we should yield, because invited peers report having joined a coordinator earlier in order.

        Args:
            calling: Our matchmaking.
            over: Whether the wait for answers has ended.
        """
        now = self._transport.now()
        if over and self._is_other_round_under_way(calling):
            return True
        # Never yield to a coordinator whose invitation we would refuse: only the few who accept it would have a round.
        busy_with_earlier = {
            peer: coordinator
            for peer, coordinator in calling.busy.items()
            if self.earlier(coordinator, self._me) and not self._is_passed_over(coordinator)
        }
        if over and len(busy_with_earlier) > len(calling.entered) + 1:
            return True  # Our roster would be the smaller of two.
        is_any_believed = False
        for peer, coordinator in busy_with_earlier.items():
            if self._judge_busy_claim(calling, peer, coordinator, now):
                is_any_believed = True
        return is_any_believed

    def _judge_busy_claim(self, calling: Calling, peer: PeerId, coordinator: PeerId, now: float) -> bool:
        """Record that ``peer`` claims to have joined ``coordinator``, and return whether we still believe it.

        Anybody can claim that and name any coordinator. A claim therefore counts only if it names a known peer that has
        not joined us, and only for one failure timeout per base. By then that coordinator's invitation or commit should
        have arrived.
        """
        if coordinator in calling.entered or coordinator not in self._directory.known:
            return False
        first_claim = self._busy_claims.get(peer)
        since = now if first_claim is None else first_claim.since
        since = max(since, self._messenger.epoch)  # The time before a stall of our own process does not count.
        self._busy_claims[peer] = _BusyClaim(since, coordinator)
        if self._penalties.has(peer, Role.MEMBER):
            return False
        if now - since > self._silence:
            self._penalties.miss(peer, Role.MEMBER, BUSY)
            return False
        return True

    def _is_other_round_under_way(self, calling: Calling) -> bool:
        """Return whether one other round, which may still commit, has most of the last roster.

        We then yield, because a second round on the same base would only fork the run. On slow links the other round
        can take many failure timeouts, so we allow it as long as the deadline of the last committed round.
        """
        if self._transport.now() >= self._context.base_since + self._last_deadline:
            return False
        free = {self._me, *calling.entered, *calling.refused}
        for coordinator in dict.fromkeys(calling.busy.values()):
            if self._is_passed_over(coordinator):
                continue
            in_its_round = {peer for peer, named in calling.busy.items() if named == coordinator}
            # A round goes on without a coordinator that has restarted. Any other counts even without an answer, which
            # may be stuck behind its uploads.
            in_its_round |= {coordinator} - free
            if 2 * len(in_its_round & self._last_roster.keys()) > len(self._last_roster):
                return True
        return False

    def note_busy(self, calling: Calling) -> None:
        """Stop relying on the expected peers that still claimed to be busy when our matchmaking ended."""
        for peer, coordinator in calling.busy.items():
            if peer in calling.expected and peer not in calling.answered:
                self._busy_claims.setdefault(peer, _BusyClaim(self._transport.now(), coordinator))
                self._penalties.miss(peer, Role.MEMBER, BUSY)

    # --- the failures of candidates and coordinators

    def idle_before(self, coordinator: PeerId) -> list[PeerId]:
        """Return the live candidates ahead of ``coordinator`` that are to blame for a long wait on this base.

        The list ends with the first candidate that was expected to call. Later candidates were only waiting for it.
        """
        if not self.waited_long():
            return []
        idle: list[PeerId] = []
        for peer in self.ordered():
            if peer in (coordinator, self._me):
                break
            has_tried = peer in self.callers or peer in self.demotions
            if self._is_present(peer) and not has_tried and peer not in self.slow:
                idle.append(peer)
                if self._is_expected_to_call(peer):
                    break
        return idle

    def penalise_idle_candidates(self, idle: list[PeerId]) -> None:
        """Penalise the candidates that let a due round wait, unless they invite us before the next commit."""
        for peer in idle:
            if peer not in self.callers:
                self._penalties.miss(peer, Role.CANDIDATE, "it has not called a round in its turn")

    def demote(self, coordinator: PeerId) -> None:
        """Move a coordinator back in the order for this base, because its call or its round led to no commit."""
        self._seen_failures[coordinator] += 1
        self.demotions[coordinator] = max(self.demotions.get(coordinator, 0), self._seen_failures[coordinator])

    def note_demotions(self, candidate: PeerId, failures: int) -> None:
        """Raise our count of a candidate's failures to the number that it reports, which includes those we saw."""
        self.demotions[candidate] = max(self.demotions.get(candidate, 0), failures)

    def step_down(self) -> None:
        """Move ourselves back in the order for this base, and tell the next candidates."""
        next_candidates = self.contacts(TOLD_OF_PASS)
        self.demote(self._me)
        self.tell_of_failures(next_candidates)

    def tell_of_failures(self, peers: Iterable[PeerId]) -> None:
        """Tell peers if we have moved back on this base. They would otherwise wait for us while we wait for them."""
        if self._me in self.demotions:
            self._messenger.post_all(peers, Refuse.passing(self._context.head, self.demotions[self._me]))

    def note_wasted_wait(self, coordinator: PeerId, seconds: float) -> None:
        """Record time spent waiting for a live coordinator that did not sign.

        An honest coordinator gives up occasionally, but one that keeps doing so would keep this peer out of all rounds.
        It is therefore penalised once these waits add up to four failure timeouts since its last commit.
        """
        self.callers.pop(coordinator, None)
        total = self._waited_in_vain.get(coordinator, 0.0) + seconds
        self._waited_in_vain[coordinator] = total
        if total > waits.ROSTER(self._silence):
            del self._waited_in_vain[coordinator]
            self._penalties.impose(coordinator, Role.COORDINATOR, "it has kept members waiting for the roster")

    def judge_timing(self, coordinator: PeerId, *, due: bool) -> None:
        """Penalise a coordinator that has signed a roster with this peer, unless the round was ``due``."""
        if not due:
            self._penalties.impose(coordinator, Role.COORDINATOR, HASTY)

    def penalise_idle_coordinator(self, coordinator: PeerId, seconds: float) -> None:
        """Penalise a coordinator that did nothing for its round for ``seconds``. More seconds mean a longer penalty."""
        self._penalties.impose(coordinator, Role.COORDINATOR, "it has neglected its round", wasted=seconds)

    # --- what a commit shows

    def committed(self, coordinator: PeerId) -> None:
        """Record a coordinator's commit, and excuse the peers that had claimed to be busy with its round."""
        self._led_at_height[coordinator] = self._context.head.height
        self._waited_in_vain.pop(coordinator, None)
        if coordinator == self._me:
            return  # A peer that was busy with our round has entered it, and is excused for that.
        for peer, claim in self._busy_claims.items():
            if claim.coordinator == coordinator:
                self._penalties.excuse(peer, Role.MEMBER)

    def note_roster(self, roster: Roster) -> None:
        """Remember which members of a committed roster are reachable or slow, and pass it on to :attr:`rosters`."""
        self.rosters.note(roster)
        self._last_roster = {member.peer: member.reachable for member in roster.members}
        self._links.note([roster])
        if not roster.parts:
            self._lease_rounds_led[PeerId(roster.coordinator)] += 1
            self._last_deadline = self._last_deadline or self._deadline_with_work(roster)
            return
        self._lease_rounds_led.clear()
        self._last_deadline = roster.deadline

    def has_lost_relay(self, calling: Calling, *, is_first_call: bool = False) -> bool:
        """Return whether we are behind NAT and most peers behind NAT did not join, so a reachable peer should lead.

        ``is_first_call`` says that we have not called on this base before, although we may have passed our turn.
        """
        open_ports = [peer for peer, member in calling.entered.items() if member.reachable]
        if self._context.reachable or not open_ports:
            return False
        failures = min(MOST_PASSES, *(self.demotions.get(peer, 0) for peer in open_ports))
        if self.demotions.get(self._me, 0) > failures and not is_first_call:
            return False  # That peer has had its chance to call before us, and has not used it.
        missed = self._last_roster.keys() - {self._me, *calling.entered, *calling.busy, *calling.refused}
        hidden_missed = sum(not self._last_roster[peer] for peer in missed)
        hidden_entered = len(calling.entered) - len(open_ports)
        # The relay may have failed, and a reachable coordinator needs none.
        return hidden_missed > hidden_entered and 3 * hidden_missed >= len(self._last_roster)

    def _deadline_with_work(self, roster: Roster) -> float:
        """Return the deadline that a lease-only roster would have had if all its members had contributed."""
        members = [msgspec.structs.replace(member, weight=1) for member in roster.members]
        wire = self._context.layout.wire(roster.fragment, roster.rank)
        return deadline_seconds(members, wire, self._context.manifest.codec.format, self._silence)

    def recall_links(self, rosters: Sequence[Roster]) -> None:
        """Judge the links by these rosters alone, so that a fork that we have left does not change our order."""
        self._links = RosterLinks(self._context)
        self._links.note(rosters)
        self._sorted_candidates = None

    # --- forgetting

    def next_slot(self) -> None:
        """Discard the cached order, because the next round is for another outer-step slot."""
        self._ranks.clear()
        self._sorted_candidates = None

    def new_head(self) -> None:
        """Reset the per-base state after the head has changed."""
        self.demotions.clear()
        self._seen_failures.clear()
        self.callers.clear()
        self._busy_claims.clear()
        self.next_slot()

    def forget(self, peer: PeerId) -> None:
        self._ranks.pop(peer, None)
        self._unanswered_since.pop(peer, None)
        self._links.forget(peer)
        self.rosters.forget(peer)
        self._led_at_height.pop(peer, None)
        self._lease_rounds_led.pop(peer, None)
        self._penalties.forget(peer)
        self._waited_in_vain.pop(peer, None)
