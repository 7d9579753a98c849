"""Holds commits that have been received but not yet applied."""

from collections import deque
from collections.abc import Callable

from atoll.protocol.averaging.in_flight import Flight
from atoll.protocol.base import waits
from atoll.protocol.engine.heads.head_tracker import HeadTracker
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.trigger.call_state import CallState
from atoll.protocol.membership.backoff import Backoff
from atoll.protocol.rules.commits import new_votes, verify_commit, votes_needed
from atoll.protocol.rules.round_slots import slot_after
from atoll.protocol.wire.control_messages import Ballot, Committed
from atoll.protocol.wire.messages import Body, Commit, Head, Vote, better, hash_of
from atoll.protocol.wire.transport import PeerId

COMMITS = 16
"""The most commits on our head that are kept until one of them is applied."""


class CommitInbox:
    """The inbox of received commits: those that build on our head, and a few further ahead."""

    def __init__(self, context: Context, head_tracker: HeadTracker, call_state: CallState) -> None:
        self._context = context
        self._head_tracker = head_tracker
        self._call_state = call_state
        self._signer = context.signer
        self._manifest = context.manifest
        self._layout = context.layout
        self._flights = context.flights
        self._wake = context.agenda.wake
        # The extra room holds all the commits further ahead that a single identity can fabricate.
        self.commits: deque[tuple[bytes, Commit]] = deque(maxlen=COMMITS + context.flights.lookahead - 1)
        self._rejected: deque[bytes] = deque(maxlen=64)
        """Ids of commits that are invalid despite a majority of signatures."""
        self._missed: deque[bytes] = deque(maxlen=64)
        """Ids of commits whose chunks could not be fetched from their members."""
        first_pause = waits.FIRST_DISTRUST(context.silence)
        longest_pause = waits.LONGEST_DISTRUST(context.silence)
        self._signers_of_missed = Backoff(context.transport.now, first_pause, longest_pause)
        """Backoff for the signers of such commits. A commit signed only by them does not abort our round."""
        self._signers_of_invalid = Backoff(context.transport.now, first_pause, longest_pause)
        """The same backoff for the signers of invalid commits."""

    def offer(self, peer: PeerId, commit: Commit) -> None:
        """Handle a received commit. It may end our round, be the next one to apply, or show that we are behind.

        Raises:
            PeerMisbehaved: The commit is not valid.
        """
        body = commit.body
        commit_id = hash_of(body)
        own = self._context.head
        if commit_id == own.id or commit_id in self._rejected or body.height <= 0:
            return
        if body.parent != own.id and not better(Head(commit_id, body.height, body.weight, 0, 0), own):
            return
        roster = hash_of(body.roster)
        verified = self._verified(commit_id, roster)
        if verified is not None:
            commit = verified  # Three members broadcast each commit, so verify it only once.
        else:
            verify_commit(commit, self._manifest, self._layout, self._signer)
        head = Head(commit_id, body.height, body.weight, body.round, body.outer_step)
        self._head_tracker.learn(peer, head)
        self._context.link.saw(body)
        flight = self._flights.of(roster)
        if flight is not None:
            flight.round.committed(commit)
            return
        if self._is_worthless(commit_id, commit):
            return  # If the commit is real, some peer has it as its head and we will catch up from there.
        if self._has(commit_id):
            return
        if body.parent == own.id:
            self.commits.append((commit_id, commit))
            self._end_what_it_displaces(commit)
        elif self._flights.ahead(body, own) and not self._has_twin(body) and len(self.commits) != self.commits.maxlen:
            self.commits.append((commit_id, commit))  # The commits before it should arrive soon.

    def _end_what_it_displaces(self, commit: Commit) -> None:
        """End the matchmaking and the round whose slot a commit on our head takes, unless it must wait for them."""
        rival = self.rival(commit)
        if rival is not None and self._must_wait_for(commit, rival):
            return
        calling = self._call_state.calling
        if calling is not None and self.takes(commit, calling.base, calling.fragment):
            calling.changed.set()
        if rival is not None:
            rival.end("another group of nodes finished this round first")
        awaited = self._call_state.awaited
        if awaited is not None and self.takes(commit, awaited.base, awaited.fragment):
            self._call_state.resolve(None)
        self._wake.set()

    def _has(self, commit_id: bytes) -> bool:
        return any(known == commit_id for known, _ in self.commits)

    def _verified(self, commit_id: bytes, roster: bytes) -> Commit | None:
        """Return this commit if it has already been verified, in the inbox or in a round in flight."""
        flight = self._flights.of(roster)
        if flight is not None and flight.round.has_commit:
            commit = flight.round.outcome.result()
            if hash_of(commit.body) == commit_id:
                return commit
        return next((commit for known, commit in self.commits if known == commit_id), None)

    def _has_twin(self, body: Body) -> bool:
        """Return whether the inbox already holds a commit with the same height and coordinator.

        This limits the commits that one identity can fabricate to the number that it could really have led.
        """
        bodies = (commit.body for _, commit in self.commits)
        return any(
            known.height == body.height and known.roster.coordinator == body.roster.coordinator for known in bodies
        )

    def _keep_only(self, is_wanted: Callable[[bytes, Commit], bool]) -> None:
        wanted = [(commit_id, commit) for commit_id, commit in self.commits if is_wanted(commit_id, commit)]
        self.commits = deque(wanted, maxlen=self.commits.maxlen)

    def _forget(self, commit_id: bytes) -> None:
        self._keep_only(lambda known, _: known != commit_id)

    def reject(self, commit_id: bytes) -> None:
        """Reject a commit permanently."""
        self._rejected.append(commit_id)
        self._forget(commit_id)

    def refute(self, commit_id: bytes, commit: Commit) -> None:
        """Reject a commit permanently and back off from its signers, who knew that it was invalid."""
        self.reject(commit_id)
        self._distrust_signers(commit, self._signers_of_invalid)

    def is_rejected(self, commit_id: bytes) -> bool:
        """Return whether a commit has been rejected permanently."""
        return commit_id in self._rejected

    def note_missing_chunks(self, commit_id: bytes, commit: Commit) -> None:
        """Record that a commit's chunks could not be fetched. Catching up can still get them later."""
        self._missed.append(commit_id)
        self._distrust_signers(commit, self._signers_of_missed)

    def _distrust_signers(self, commit: Commit, backoff: Backoff) -> None:
        """Back off from a commit's signers, and drop the commits that only distrusted peers have signed."""
        for signer in _signers(commit):
            if signer in self._context.directory.known:
                # Unknown identities are not tracked, because anybody can create any number of them.
                backoff.add(signer)
        # The same commit, or a similar one, may have arrived again meanwhile.
        self._keep_only(lambda known_id, known: not self._is_worthless(known_id, known))

    def note_fetched(self, commit: Commit) -> None:
        """Record that a commit's chunks were fetched, which clears its signers' backoff for missing chunks."""
        for signer in _signers(commit):
            self._signers_of_missed.discard(signer)

    def _is_worthless(self, commit_id: bytes, commit: Commit) -> bool:
        """Return whether a commit is not worth fetching, because none of its signers is credible.

        A signer is not credible if it signed an invalid commit, failed to serve another commit's chunks, or has never
        been heard by this peer. Identities and their records cost almost nothing to create.
        """
        if commit_id in self._missed or commit_id in self._rejected:
            return True
        return not any(self._is_credible(signer, commit) for signer in _signers(commit))

    def _is_credible(self, signer: PeerId, commit: Commit) -> bool:
        was_ever_heard = signer == self._context.me or self._context.messenger.heard(signer) > float("-inf")
        if not was_ever_heard or signer in self._signers_of_invalid:
            return False
        # A commit that only grants leases has no chunks that could be withheld.
        return not commit.body.chunks or signer not in self._signers_of_missed

    def forget(self, peer: PeerId) -> None:
        self._signers_of_missed.discard(peer)
        self._signers_of_invalid.discard(peer)

    def requeue(self, commit_id: bytes, commit: Commit) -> None:
        """Put a commit back at the front of the inbox."""
        self.commits.appendleft((commit_id, commit))

    def new_head(self) -> None:
        """Drop the commits that neither build on the new head nor lie shortly ahead of it."""
        head = self._context.head
        self._keep_only(lambda _, commit: commit.body.parent == head.id or self._flights.ahead(commit.body, head))

    def rosters(self) -> set[bytes]:
        """Return the roster ids of the commits in the inbox."""
        return {hash_of(commit.body.roster) for _, commit in self.commits}

    def overtakes(self, base: Head, fragment: int | None, flight: Flight | None = None) -> bool:
        """Return whether a commit in the inbox supersedes the round for ``base`` and ``fragment``.

        ``flight`` is that round, if it is already running. A commit that is held back for it does not count.
        """
        for _, commit in self.commits:
            if self.takes(commit, base, fragment) and (flight is None or not self._must_wait_for(commit, flight)):
                return True
        return False

    def _must_wait_for(self, commit: Commit, rival: Flight) -> bool:
        """Return whether a commit should wait for our group's round, whose commit will be the better head.

        A single-peer commit always waits. A lease-only commit waits if our round averages something.
        """
        if len(rival.round.state.members) <= 1:
            return False
        is_single_peer = len(commit.body.roster.members) == 1
        is_lease_only = not commit.body.chunks
        return is_single_peer or (is_lease_only and bool(rival.round.roster.parts))

    def takes(self, commit: Commit, base: Head, fragment: int | None) -> bool:
        """Return whether a commit on our head takes the outer-step slot of the round for ``base`` and ``fragment``."""
        if commit.body.parent != self._context.head.id:
            return False
        if not self._flights.is_concurrent:
            return True
        # A lease-only commit takes no slot.
        if not commit.body.chunks or fragment is None:
            return False
        return slot_after(base, fragment, self._layout) == self._context.head.outer_step

    def rival(self, commit: Commit) -> Flight | None:
        """Return the round in flight that a commit on our head displaces, if any."""
        for flight in self._flights:
            # Any commit resumes a frozen island, which must not train while a round is reading its weights.
            if flight.paused or self.takes(commit, flight.round.roster.base, flight.round.roster.fragment):
                return flight
        return None

    def to_follow(self) -> tuple[bytes, Commit] | None:
        """Remove and return the next commit to apply. A round that it displaces is aborted and must finish first."""
        for commit_id, commit in self.commits:
            if commit.body.parent != self._context.head.id:
                continue
            rival = self.rival(commit)
            if rival is None:
                self._forget(commit_id)
                return commit_id, commit
            if not self._must_wait_for(commit, rival):
                rival.end("another group of nodes finished this round first")
        return None

    def merge(self, ballot: Ballot) -> bool:
        """Add votes for an in-doubt round on our head, and return whether they complete a commit.

        Raises:
            PeerMisbehaved: The votes or the completed commit are not valid.
        """
        body = ballot.body
        if body.parent != self._context.head.id or hash_of(body.roster) != ballot.roster:
            return False
        undecided = self._flights.in_doubt_of(ballot.roster)
        commit_id = hash_of(body)
        if commit_id in self._rejected:
            return False
        votes = ballot.votes
        # Votes stay valid after a round is aborted, so those that we kept and the new ones may make a commit together.
        if undecided is not None and commit_id in undecided.round.voter.proposals:
            known = undecided.round.voter.proposals[commit_id].votes
            known |= new_votes(body, commit_id, votes, known, self._signer)
            votes = [Vote(member, signature) for member, signature in sorted(known.items())]
        if len(votes) < votes_needed(body.roster, self._manifest):
            return False
        if not self._has(commit_id):
            commit = Commit(body, votes)
            verify_commit(commit, self._manifest, self._layout, self._signer)
            if self._is_worthless(commit_id, commit):
                return False
            self.commits.append((commit_id, commit))
            recipients = dict.fromkeys([*self._context.audience(), *_signers(commit)])
            self._context.messenger.post_all(recipients, Committed(commit))
        self._wake.set()
        return True


def _signers(commit: Commit) -> list[PeerId]:
    members = commit.body.roster.members
    return [PeerId(members[vote.member].peer) for vote in commit.votes]
