"""The verified transitions, announcements and endings that one peer holds, and the file that stores them."""

import contextlib
from collections.abc import Callable
from pathlib import Path

import msgspec

from atoll.protocol.base.errors import ManifestError, PeerMisbehaved
from atoll.protocol.rules.commits import verify_commit
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.permission.consent import check_consent
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Commit, encode
from atoll.protocol.wire.passes import Passes
from atoll.protocol.wire.transition import Announcement, Transition, Tuned, ending_id, open_signed

FOLDER = "phases"
FILE = "records"
MAX_ANNOUNCEMENTS = 32
"""Only this many of the newest announcements are kept."""
MAX_OUTRANKED = 32
"""The most tuned phases that are kept although they lead nowhere."""


class PhaseLog:
    """The records of one run.

    Args:
        first: The manifest that the run address names.
        verifier: Verifies signatures.
    """

    def __init__(self, first: Manifest, verifier: Signer) -> None:
        self.first = first
        self._verifier = verifier
        self.newest = Phase.first_of(first)
        """The phase that is in force."""
        self.known = {self.newest.id: self.newest}
        """All phases by id, including those that lost to another transition from the same phase."""
        self._announcements: dict[bytes, Announcement] = {}
        self._endings: set[bytes] = set()
        self.may_send_ending: Callable[[str], bool] = lambda peer: True
        """Whose endings are added. The owner does not sign an ending, so whoever can form a quorum can forge one."""
        self._signed: dict[bytes, bytes] = {}

    @classmethod
    def read(cls, folder: Path, first: Manifest, verifier: Signer) -> PhaseLog:
        """Read the records in a state folder, which may be in use. Without any, the run is in its first phase."""
        log = cls(first, verifier)
        with contextlib.suppress(FileNotFoundError):
            log.load((folder / FOLDER / FILE).read_bytes())
        return log

    @property
    def phases(self) -> list[Phase]:
        """The phases that lead to the newest one, oldest first."""
        return self.newest.line

    @property
    def announcements(self) -> list[Announcement]:
        """The announcements, oldest first."""
        return [self._announcements[key] for key in self._announcement_ids()]

    def _announcement_ids(self) -> list[bytes]:
        return sorted(self._announcements, key=lambda key: (self._announcements[key].time, key))

    def admits(self, peer: str, passes: Passes | None = None) -> bool:
        """Return whether the access list and the bans of the newest phase leave ``peer`` free to take part."""
        return self.newest.manifest.admits(peer, passes)

    def has_ended(self, chain: Manifest) -> bool:
        """Return whether a chain of the newest phase is known to have taken its last outer step."""
        return ending_id(chain.run_id) in self._endings

    def shared(self) -> dict[bytes, bytes]:
        """Return the records that peers exchange by id, in an order in which they can be added."""
        ids = [*(phase.id for phase in self.phases[1:]), *self._announcement_ids(), *sorted(self._endings)]
        return {key: self._signed[key] for key in ids}

    def add(self, signed: bytes, sender: str | None = None) -> bool:
        """Add a record, and return whether it was new. One that refers to an unknown phase is ignored.

        Raises:
            PeerMisbehaved: The record is forged or breaks a rule.
        """
        key, content, delegate = open_signed(signed, self._verifier, self.first.run_id, self.first.owner, sender)
        if key in self._signed:
            return False
        if isinstance(content, Transition):
            is_new = self._add_transition(key, content, delegate, sender)
        elif isinstance(content, Tuned):
            is_new = self._add_tuned(key, content, sender)
        elif isinstance(content, Announcement):
            is_new = self._add_announcement(key, content)
        else:
            is_trusted = sender is None or self.may_send_ending(sender)
            is_new = is_trusted and self._add_ending(key, content.commit)
        if is_new:
            self._signed[key] = signed
        return is_new

    def _add_tuned(self, key: bytes, tuned: Tuned, sender: str | None) -> bool:
        transition = tuned.transition
        if (previous := self.known.get(transition.previous)) is None:
            return False
        if tuned.consent is None:
            raise PeerMisbehaved("a server's transition without the members' consent", sender)
        if previous.error is None:
            # Anybody can sign such a record, so this comes before the work of verifying a roster.
            if refusal := previous.tuning_refusal(tuned.server, transition.time):
                raise PeerMisbehaved(f"an invalid transition: {refusal}", sender)
            try:
                check_consent(tuned.consent, key, transition.bases[0], previous.manifest, self._verifier)
            except PeerMisbehaved as error:
                raise PeerMisbehaved(str(error), sender) from None
        elif tuned.server != previous.manifest.tuning.server:
            return False
        return self._add_transition(key, transition, tuned.server, sender)

    def _add_transition(self, key: bytes, transition: Transition, delegate: str, sender: str | None) -> bool:
        if (previous := self.known.get(transition.previous)) is None:
            return False
        try:
            phase = self.known[key] = previous.followed_by(transition, key, delegate)
        except ManifestError as error:
            raise PeerMisbehaved(f"an invalid transition: {error}", sender) from None
        if phase.rank > self.newest.rank:
            self.newest = phase
            while self._endings:
                del self._signed[self._endings.pop()]
        return True

    def _add_announcement(self, key: bytes, announcement: Announcement) -> bool:
        self._announcements[key] = announcement
        for old in self._announcement_ids()[:-MAX_ANNOUNCEMENTS]:
            del self._announcements[old]
            self._signed.pop(old, None)
        return key in self._announcements

    def _add_ending(self, key: bytes, commit: Commit) -> bool:
        chain = next((chain for chain in self.newest.manifest.chains if chain.run_id == commit.body.run), None)
        if chain is None or self.newest.state != "running":
            return False
        verify_commit(commit, chain, chain.layout, self._verifier)
        if commit.body.outer_step < chain.outer_steps:
            raise PeerMisbehaved("an ending whose commit is not the last")
        self._endings.add(key)
        return True

    def forget_outranked_pauses(self) -> None:
        """Drop the delegated pauses that lead nowhere, since a delegate could sign any number of them.

        The last such tuned phases stay, because this peer may have a store of theirs to remove.
        """
        needed = {self.newest.id, *(phase.previous.id for phase in self.known.values() if phase.previous)}
        outranked = [phase for phase in self.known.values() if phase.delegate and phase.id not in needed]
        spared = [phase for phase in outranked if phase.is_tuned][-MAX_OUTRANKED:]
        for phase in outranked:
            if phase not in spared:
                del self.known[phase.id], self._signed[phase.id]

    def dump(self) -> bytes:
        """Return the contents of the file."""
        return encode(list(self._signed.values()))

    def load(self, data: bytes, warn: Callable[[str], None] = lambda message: None) -> None:
        """Add the records of a file, and warn of damage. Peers supply the lost records again."""
        try:
            for signed in msgspec.msgpack.decode(data, type=list[bytes]):
                self.add(signed)
        except (msgspec.DecodeError, PeerMisbehaved) as error:
            warn(f"{FOLDER}/{FILE} is damaged, so the run's changes are fetched again: {error}")
