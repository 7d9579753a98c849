"""Who leads: the order of candidates on this base, as one peer sees it."""

from __future__ import annotations

from atoll.protocol.averaging.roster_builder import Calling
from atoll.protocol.membership.backoff import PutOff
from atoll.protocol.rules.leader_order import put_back, rank
from atoll.protocol.wire.transport import PeerId

from .context import Core
from .head_tracker import Heads


class Succession:
    """The candidates in the order in which they lead, with what this peer holds against some of them."""

    def __init__(self, core: Core, heads: Heads) -> None:
        self._core = core
        self._heads = heads
        self._transport = core.transport
        self._me = core.me
        self._manifest = core.manifest
        self._messenger = core.messenger
        self._directory = core.directory
        self._flights = core.flights
        self._silence = core.silence
        self.voids: dict[PeerId, int] = {}
        """Rosters of this base that each peer led, and that came to nothing."""
        self.reluctant = PutOff(core.transport.now, 8 * core.silence, 64 * core.silence)
        """Who stood first, lived, and did not call: others go first for a while."""
        self.sealless = PutOff(core.transport.now, 8 * core.silence, 64 * core.silence)
        """Who lived, and sealed nothing after this peer had entered its call, or did nothing for its roster: for a
        while it may not call this peer, unless nobody else does."""
        self._held: dict[PeerId, float] = {}
        """Seconds that this peer has spent in calls of each that were not sealed, since one's roster was committed."""
        self.hasty = PutOff(core.transport.now, 8 * core.silence, 64 * core.silence)
        """Who sealed a roster for a round that was not due: for a while it may call this peer only when that is
        ready."""
        self.misleading = PutOff(core.transport.now, 8 * core.silence, 64 * core.silence)
        """Who said that it was in another call, of which nothing came, until this peer's own was over, or for long: no
        call gives way to that for a while, nor waits for it."""
        self._busy: dict[PeerId, tuple[float, PeerId]] = {}
        """Who says so on this base: since when, and whose call it is."""
        self.callers: dict[PeerId, None] = {}
        """Who has called on this base, and not given up."""
        self.ready_since: float | None = None
        """Since when this peer has reported that it is ready."""
        self._ranks: dict[PeerId, bytes] = {}
        self._ranked: tuple[list[PeerId] | None, bool, list[PeerId]] = (None, True, [])
        """The directory's candidates as they were, whether others could reach this peer, and all of them in order."""

    def ordered(self) -> list[PeerId]:
        """All candidates, this peer included, in the order in which they lead; not for the caller to write."""
        candidates, reachable = self._directory.candidates(), self._reachable
        if candidates is not self._ranked[0] or reachable is not self._ranked[1]:
            self._ranked = (candidates, reachable, sorted([*candidates, self._me], key=self._place))
        away = self._messenger.unreachable() + self.reluctant.members() + self.sealless.members()
        return put_back(self._ranked[2], self.voids, away)

    @property
    def _reachable(self) -> bool:
        """Whether this peer can be dialled, as far as others know: with another order than theirs, two would wait for
        each other to call."""
        return self._core.reachable is (self._transport.now() >= self._core.told_at)

    def _place(self, peer: PeerId) -> tuple[bool, bytes]:
        """Who cannot be dialled leads only where nobody else does: others of its kind never get to it."""
        hidden = not self._reachable if peer == self._me else self._directory.hidden(peer)
        return hidden, self._rank(peer)

    def _rank(self, peer: PeerId) -> bytes:
        known = self._ranks.get(peer)
        if known is None:
            base = self._core.head.id
            if self._flights.several:
                # Heads differ for a moment while calls go on, and the order must not.
                at = self._flights.next(self._core.head)
                base = (self._core.head.outer_step if at is None else at).to_bytes(32, "big")
            known = self._ranks[peer] = rank(self._manifest.run_id, base, peer)
        return known

    def void(self, coordinator: PeerId) -> None:
        """What a peer led on this base has come to nothing."""
        self.voids[coordinator] = self.voids.get(coordinator, 0) + 1

    def committed(self, coordinator: PeerId) -> None:
        """What a peer led was committed."""
        self.reluctant.discard(coordinator)
        self.sealless.discard(coordinator)
        self._held.pop(coordinator, None)
        for peer, (_, named) in self._busy.items():
            if named == coordinator:
                self.misleading.discard(peer)

    def next_place(self) -> None:
        """The next round is for another place in the chain."""
        self._ranks.clear()
        self._ranked = (None, True, [])

    def new_head(self) -> None:
        """The base is another."""
        self.voids.clear()
        self.callers.clear()
        self._busy.clear()
        self.next_place()

    def forget(self, peer: PeerId) -> None:
        self._ranks.pop(peer, None)
        self.reluctant.discard(peer)
        self.sealless.discard(peer)
        self.misleading.discard(peer)
        self.hasty.discard(peer)
        self._held.pop(peer, None)

    def held(self, coordinator: PeerId, seconds: float) -> None:
        """This peer has been in a call that was not sealed, though who called lived. An honest one gives up now and
        then, after 2T at most; who does so again and again would keep this peer from all rounds."""
        self.callers.pop(coordinator, None)
        spent = self._held[coordinator] = self._held.get(coordinator, 0.0) + seconds
        if spent > 4 * self._silence:
            del self._held[coordinator]
            self.sealless.add(coordinator)

    def sealed(self, coordinator: PeerId, *, due: bool) -> None:
        """A peer has sealed a roster with this one. due: whether a round was."""
        if due:
            self.hasty.discard(coordinator)
        else:
            self.hasty.add(coordinator)

    def neglected(self, coordinator: PeerId, seconds: float) -> None:
        """A peer has led a roster for so long, and done nothing for it. It may have stated so slow a link that this was
        much longer than T, so what follows is in proportion."""
        self.sealless.add(coordinator, least=8 * seconds)

    def may_call(self, peer: PeerId, *, training: bool) -> bool:
        """Whether this peer enters a call of that one now. training: whether it has samples to go on with. The order
        excludes nobody: who has waited long enters any call."""
        if peer in self.hasty and training and self.ready_since is None:
            return False
        return peer not in self.sealless or self.waited_long()

    def waited_long(self) -> bool:
        """Whether this peer has been ready for so long on this base that something is wrong with who should have
        called. While a round goes on for which there was no room, nothing is."""
        if self.ready_since is None:
            return False
        since = max(self.ready_since, self._core.base_since, self._core.elsewhere_until)
        return self._transport.now() - since > 2 * self._silence

    def idle_before(self, coordinator: PeerId) -> list[PeerId]:
        """Somebody calls after all have waited long: those who stand before it, live, and have not called on this base,
        so that they do not do their office."""
        if not self.waited_long():
            return []
        found = []
        for peer in self.ordered():
            if peer in (coordinator, self._me):
                break
            here = self._heads.is_here(peer) and self._messenger.silent_for(peer, 0.0) <= self._silence
            if here and peer not in self.callers:
                found.append(peer)
        return found

    def pass_over(self, idle: list[PeerId]) -> None:
        """These stand behind all others for a while, each time a longer one. That is this peer's own view, and excludes
        nobody."""
        for peer in idle:
            if peer not in self.callers:
                self.reluctant.add(peer)

    def earlier(self, a: PeerId, b: PeerId) -> bool:
        """Whether candidate a stands before b for this base."""
        return (self.voids.get(a, 0), *self._place(a)) < (self.voids.get(b, 0), *self._place(b))

    def gives_way(self, calling: Calling, *, over: bool = False) -> bool:
        """Whether a call of this peer gives way to earlier ones, as those say who have entered them.

        Anybody can say that, and name whom it likes. So it counts only of a known peer that has not entered this call,
        and for T on one base: an earlier candidate's own call comes here meanwhile, or its commit. over: nobody is
        waited for any more. Then it gives way, however long that has gone on, where more are busy than are in it: it
        would only make the smaller of two rosters.
        """
        now = self._transport.now()
        earlier = {peer: other for peer, other in calling.busy.items() if self.earlier(other, self._me)}
        if over and len(earlier) > len(calling.entered) + 1:
            return True
        believed = False
        for peer, other in earlier.items():
            if other in calling.entered or other not in self._directory.known:
                continue
            since = max(self._busy.get(peer, (now, other))[0], self._messenger.epoch)
            self._busy[peer] = since, other
            if peer in self.misleading:
                continue
            if now - since > self._silence:
                self.misleading.add(peer)
            else:
                believed = True
        return believed
