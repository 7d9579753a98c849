"""Averages without contributors: when they abort a round, and which reducers are blamed for them.

A reducer sends an empty average if too few contributions have reached it in time. A dishonest one can do so on purpose.
Members simply do not sign an empty round. Committing it without an outer step would need another rule of validity.
See docs/spec/protocol.md, Enough contributors.
"""

from collections.abc import Sequence

from atoll.protocol.averaging.notary import Notary
from atoll.protocol.averaging.round_state import RoundState
from atoll.protocol.base import waits
from atoll.protocol.base.errors import Fault
from atoll.protocol.rules.attestation import expected_members


def why_too_empty(state: RoundState, notary: Notary | None) -> str | None:
    """Return the reason to abort a round whose averages are mostly empty, or None if it can go on.

    After the abort the members keep their work, and the run its outer step.
    """
    if not state.averages.empty or state.reducing or not state.is_mostly_empty(state.averages.are_empty()):
        return None
    blamed = " and ".join(state.peers[reducer] for reducer in empty_reducers(state, notary)[:2])
    cause = f"{blamed} averaged nobody" if blamed else "too few contributions reached the reducers in time"
    return f"most averages were empty, because {cause}"


def blame_empty_reducers(state: RoundState, notary: Notary | None) -> None:
    """Record a failure for the reducers of empty averages, in a round that was committed or aborted for those."""
    for reducer in empty_reducers(state, notary):
        state.faults.spoilers.append(state.peers[reducer])
        state.faults.failed[state.peers[reducer]] = None
        state.log_refusal(reducer, "it left chunks empty, although enough contributors were there", Fault.SLOW)


def empty_reducers(state: RoundState, notary: Notary | None) -> list[int]:
    """Return the other reducers of empty averages, unless the contributors may be the cause."""
    digests: Sequence[bytes | None] = state.averages.chunks
    if state.has_commit:
        digests = [entry.hash for entry in state.outcome.result().body.chunks]

    reducers: set[int] = set()
    has_full_partition = False
    for partition in state.roster.parts:
        in_part = digests[partition.first : partition.first + partition.count]
        empty = [digest for digest in in_part if digest is not None and digest in state.averages.empty]
        # An attestation names the actual reducer, which is another one after a reassignment.
        reducers.update(state.averages.attested_by.get(digest, partition.reducer) for digest in empty)
        if not empty:
            has_full_partition = True

    if not reducers or not _are_enough_contributors_alive(state, notary):
        return []
    if not has_full_partition and 2 * len(reducers) > len(state.members):
        return []  # No reducer has filled its partition, and most members have failed alike.
    return sorted(reducers - {state.me})


def _are_enough_contributors_alive(state: RoundState, notary: Notary | None) -> bool:
    # A reducer gives a member up before this peer does, if it has waited for longer or was told of the crash.
    suspicious = waits.SUSPICIOUS(state.silence)
    # A reducer that has failed a check may also withhold its contribution from the one that replaces it.
    expected = [member for member in expected_members(state.roster) if member not in state.presence.doubted]
    alive = [member for member in expected if state.presence.absent_for(member) <= suspicious]
    if not alive:
        return False
    return notary is None or notary.is_enough(alive)
