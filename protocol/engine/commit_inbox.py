"""Commits that have come in and are not applied yet."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from atoll.protocol.averaging.in_flight import Flight
from atoll.protocol.membership.backoff import PutOff
from atoll.protocol.rules.commits import majority, new_votes, verify_commit
from atoll.protocol.rules.round_slots import place
from atoll.protocol.wire.control_messages import Ballot, Committed
from atoll.protocol.wire.messages import Body, Commit, Head, Vote, better, hash_of
from atoll.protocol.wire.transport import PeerId

from .call_state import Engagement
from .context import Core
from .head_tracker import Heads

COMMITS = 16
"""Commits on the head that are kept until one of them is followed."""


class Incoming:
    """Commits on the head, and a few above it, kept until one of them is followed."""

    def __init__(self, core: Core, heads: Heads, engagement: Engagement) -> None:
        self._core = core
        self._heads = heads
        self._engagement = engagement
        self._signer = core.signer
        self._manifest = core.manifest
        self._layout = core.layout
        self._messenger = core.messenger
        self._directory = core.directory
        self._flights = core.flights
        self._wake = core.agenda.wake
        # Beside those on the head there is room for all that one identity alone may make up above it.
        self.commits: deque[tuple[bytes, Commit]] = deque(maxlen=COMMITS + core.flights.width - 1)
        self._spurned: deque[bytes] = deque(maxlen=64)
        """Commits with a majority's signatures that are false all the same."""
        self._missed: deque[bytes] = deque(maxlen=64)
        """Commits whose chunks were not to be had from those who were in them."""
        self._owing = PutOff(core.transport.now, 8 * core.silence, 64 * core.silence)
        """Who signed such a commit: for what only they have signed, no round is ended for a while."""
        self._false = PutOff(core.transport.now, 8 * core.silence, 64 * core.silence)
        """The same of those who signed what is false."""

    def offer(self, peer: PeerId, commit: Commit) -> None:
        """A commit arrived: this round's, the next one for this head, or a sign that this peer is behind.

        Raises :class:`PeerMisbehaved` for one that is not valid."""
        body = commit.body
        commit_id = hash_of(body)
        own = self._core.head
        if commit_id == own.id or commit_id in self._spurned or body.height <= 0:
            return
        if body.parent != own.id and not better(Head(commit_id, body.height, body.weight, 0, 0), own):
            return
        roster = hash_of(body.seal)
        if (verified := self._verified(commit_id, roster)) is not None:
            commit = verified  # three members send it to everyone
        else:
            verify_commit(commit, self._manifest, self._layout, self._signer)
        head = Head(commit_id, body.height, body.weight, body.round, body.outer_step)
        self._heads.learn(peer, head)
        if (flight := self._flights.of(roster)) is not None:
            flight.round.committed(commit)
            return
        if self._is_empty(commit_id, commit):
            return  # if there is anything behind it, somebody has it who can be caught up with
        if all(commit_id != known for known, _ in self.commits):
            if body.parent != own.id:
                if self._flights.ahead(body, own) and not self._told_ahead(body):
                    self.commits.append((commit_id, commit))  # those before it are about to come, too
                return
            self.commits.append((commit_id, commit))
            rival = self.rival(commit)
            if rival is not None and self._waits(commit, rival):
                return
            calling, awaited = self._engagement.calling, self._engagement.awaited
            if calling is not None and self.takes(commit, calling.base, calling.fragment):
                calling.changed.set()
            if rival is not None:
                rival.end("another roster committed on the same base")
            if awaited is not None and self.takes(commit, awaited.base, awaited.fragment):
                self._engagement.resolve(None)
            self._wake.set()

    def _verified(self, commit_id: bytes, roster: bytes) -> Commit | None:
        """A commit as it has been verified here already: kept, or that of a round in flight."""
        flight = self._flights.of(roster)
        if flight is not None and flight.round.has_commit:
            commit = flight.round.outcome.result()
            if hash_of(commit.body) == commit_id:
                return commit
        return next((commit for known, commit in self.commits if known == commit_id), None)

    def _told_ahead(self, body: Body) -> bool:
        """Whether another commit above the next one is kept that has the height and the coordinator of this one: of
        what an identity makes up by itself no more is kept than of what it may have led."""
        said = body.height, body.seal.coordinator
        return any((known.body.height, known.body.seal.coordinator) == said for _, known in self.commits)

    def _keep(self, kept: Callable[[bytes, Body], bool]) -> None:
        """Forget those of which that does not hold."""
        rest = [(commit_id, commit) for commit_id, commit in self.commits if kept(commit_id, commit.body)]
        self.commits = deque(rest, maxlen=self.commits.maxlen)

    def _forget(self, commit_id: bytes) -> None:
        self._keep(lambda known, _: known != commit_id)

    def spurn(self, commit_id: bytes) -> None:
        """Never to be looked at again."""
        self._spurned.append(commit_id)
        self._forget(commit_id)

    def refute(self, commit_id: bytes, commit: Commit) -> None:
        """The same, and who signed it knew that it is false."""
        self.spurn(commit_id)
        self._put_off(commit, self._false)

    def spurned(self, commit_id: bytes) -> bool:
        """Whether that is one of them."""
        return commit_id in self._spurned

    def miss(self, commit_id: bytes, commit: Commit) -> None:
        """Its chunks are not to be had: whoever has it as its head has them."""
        self._missed.append(commit_id)
        self._put_off(commit, self._owing)

    def _put_off(self, commit: Commit, whom: PutOff) -> None:
        """Do without its signers for a while."""
        for signer in _signers(commit):
            if signer in self._directory.known:  # others are as many as somebody likes
                whom.add(signer)
        # It may have come again meanwhile, or another like it.
        rest = [kept for kept in self.commits if not self._is_empty(*kept)]
        self.commits = deque(rest, maxlen=self.commits.maxlen)

    def found(self, commit: Commit) -> None:
        """Its chunks were to be had."""
        for signer in _signers(commit):
            self._owing.discard(signer)

    def _is_empty(self, commit_id: bytes, commit: Commit) -> bool:
        """Whether nothing is to be expected behind the signatures of a commit: those who signed it have signed what is
        false, or owe the chunks of another, or are names that this peer has never heard; those cost nothing, and their
        records little more."""
        if commit_id in self._missed or commit_id in self._spurned:
            return True
        signers = _signers(commit)
        owing = self._owing if commit.body.chunks else ()
        heard = [peer for peer in signers if peer == self._core.me or self._messenger.heard(peer) > float("-inf")]
        return all(peer in self._false or peer in owing for peer in heard)

    def forget(self, peer: PeerId) -> None:
        self._owing.discard(peer)
        self._false.discard(peer)

    def again(self, commit_id: bytes, commit: Commit) -> None:
        """It is to be followed first."""
        self.commits.appendleft((commit_id, commit))

    def new_head(self) -> None:
        """Forget what stands neither on the head nor above it."""
        self._keep(lambda _, body: body.parent == self._core.head.id or self._flights.ahead(body, self._core.head))

    def rosters(self) -> set[bytes]:
        """The rosters of those that are kept."""
        return {hash_of(commit.body.seal) for _, commit in self.commits}

    def overtakes(self, base: Head, fragment: int | None, flight: Flight | None = None) -> bool:
        """Whether one of them takes the place that a roster, or call, was for. flight: of that roster."""
        return any(
            self.takes(commit, base, fragment) and not (flight is not None and self._waits(commit, flight))
            for _, commit in self.commits
        )

    def _waits(self, commit: Commit, rival: Flight) -> bool:
        """Whether a commit that weighs nothing waits for the end of a group's round: that of a peer alone, and that of
        leases alone if the round averages something. For its commit will be the better head."""
        alone, leases = len(commit.body.seal.members) == 1, not commit.body.chunks
        return len(rival.round.peers) > 1 and (alone or (leases and bool(rival.round.seal.parts)))

    def takes(self, commit: Commit, base: Head, fragment: int | None) -> bool:
        """Whether a commit on this head takes the place that another roster, or call, was for."""
        if not self._flights.several:
            return True
        # One of leases alone takes none.
        if not commit.body.chunks or fragment is None or commit.body.parent != self._core.head.id:
            return False
        return place(base, fragment, self._layout) == self._core.head.outer_step

    def rival(self, commit: Commit) -> Flight | None:
        """The round in flight whose place a commit on this head takes."""
        for flight in self._flights:
            # A frozen island is unfrozen by any commit, and must not train on while a round averages what it holds.
            if flight.paused or self.takes(commit, flight.round.seal.base, flight.round.seal.fragment):
                return flight
        return None

    def to_follow(self) -> tuple[bytes, Commit] | None:
        """The next commit on this head that is to be followed: a round whose place it takes has to end before."""
        for commit_id, commit in self.commits:
            if commit.body.parent != self._core.head.id:
                continue
            if (rival := self.rival(commit)) is None:
                self._forget(commit_id)
                return commit_id, commit
            if not self._waits(commit, rival):
                rival.end("another roster committed on the same base")
        return None

    def merge(self, ballot: Ballot) -> bool:
        """Votes for a void roster of this base; True when they complete a commit.

        Raises :class:`PeerMisbehaved` when they are not what they should be."""
        body = ballot.body
        if body.parent != self._core.head.id or hash_of(body.seal) != ballot.roster:
            return False
        limbo = self._flights.limbo_of(ballot.roster)
        commit_id = hash_of(body)
        if commit_id in self._spurned:
            return False
        votes = ballot.votes
        if limbo is not None and commit_id in limbo.round.proposals:
            known = limbo.round.proposals[commit_id].votes
            known |= new_votes(body, commit_id, votes, known, self._signer)
            votes = [Vote(member, signature) for member, signature in sorted(known.items())]
        if len(votes) < majority(len(body.seal.members)):
            return False
        if all(commit_id != known_id for known_id, _ in self.commits):
            commit = Commit(body, votes)
            verify_commit(commit, self._manifest, self._layout, self._signer)
            if self._is_empty(commit_id, commit):
                return False
            self.commits.append((commit_id, commit))
            self._messenger.post_all(self._directory.known, Committed(commit))
        self._wake.set()
        return True


def _signers(commit: Commit) -> list[PeerId]:
    members = commit.body.seal.members
    return [PeerId(members[vote.member].peer) for vote in commit.votes]
