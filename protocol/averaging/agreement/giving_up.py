"""When a member gives a round up before its deadline, because no body can get enough votes any more."""

from atoll.protocol.averaging.round_state import RoundState
from atoll.protocol.base import waits

from .voting import Voter


def why_no_majority(state: RoundState, voter: Voter, *, abstains: bool) -> str | None:
    """Return the reason to abort if silent members, split votes or members that gave up make a majority impossible.

    ``abstains`` says that this member will not sign the averages that it holds.
    """
    count = len(state.members)
    lost = _lost_members(state, voter) | voter.overdue_voters()
    if voter.signed is None and abstains:
        lost.add(state.me)  # If its vote is needed, leaving tells the others.
        waited = state.now() - state.after_stall(state.averages.arrived_at)
        if not state.reducing and waited > state.silence + state.times.ideal:
            # Others may abstain too, and each would count on the vote of the rest.
            return "this peer abstains, and the others have not committed"
    undecided = set(range(count)) - voter.voters() - lost
    most_votes = len(undecided)  # What a new proposal could get.
    for proposal in voter.proposals.values():
        # This member never signs the averages of a reducer that it doubts, and only its leaving tells the others.
        signers = undecided - {state.me} if voter.has_doubted_average(proposal) else undecided
        most_votes = max(most_votes, len(proposal.votes) + len(signers))
    if most_votes >= voter.votes_needed:
        return None
    return f"{len(lost)} of {count} members are gone or do not sign, {voter.votes_needed} are needed"


def _lost_members(state: RoundState, voter: Voter) -> set[int]:
    """Return the members that have left the round, or have been silent for so long that their vote is given up."""
    count = len(state.members)
    lost = {member for member in state.presence.gone if member < count}  # A helper that has left had no vote.
    patience = waits.VOTE(state.silence)
    if state.now() - state.started > patience:
        lost |= {member for member in range(count) if state.presence.silent_for(member) > patience}

    # Two members behind NAT may never hear each other. A reachable one hears all, and says when it gives up. It
    # would wait for our own vote, however, if we refuse what others have signed.
    hidden = {number for number, member in enumerate(state.roster.members) if not member.reachable}
    is_reachable_member_left = len(hidden | lost) < count
    voted = (proposal for proposal in voter.proposals.values() if proposal.votes)
    is_dissenting = any(map(voter.has_doubted_average, voted))
    if state.me in hidden and is_reachable_member_left and not is_dissenting:
        lost -= hidden - state.presence.gone
    return lost
