"""Checks that a run without faults blames nobody, and that it trains its budget."""

from atoll.protocol.rules.counting.contributions import contributed
from atoll.protocol.wire.messages import hash_of

from .time_ledger import allowed_tokens

BUDGET = 0.03
"""A finished run that misses its budget by more than this share, in either direction, is remarked on."""


def penalties_of(peer):
    """Return every penalty that a peer has imposed, as the penalised peer, its kind and a value that tells it apart."""
    imposed = peer._context.penalties.imposed
    return {(other, penalty.reason, penalty.repeats) for (other, _), penalty in imposed.items()}


class Blame:
    """Notes the penalties against honest peers, and the rosters that abort, from now on."""

    def __init__(self, swarm, dishonest=()):
        self._swarm, self._dishonest = swarm, set(dishonest)
        self._since = swarm.network.loop.time()
        self._known = {name: penalties_of(lives[-1].peer) for name, lives in swarm.lives.items() if lives}
        self._found = {}
        swarm.hooks.append(self._note)

    def stop(self):
        """Return what has happened, as sentences."""
        self._swarm.hooks.remove(self._note)
        chain = self._swarm.chain(self._swarm.best_head().id)
        committed = {self._swarm.commit_rosters[hash_of(commit.body)].hex() for commit in chain}
        return [sentence for key, sentence in self._found.items() if key not in committed]

    def _note(self, name, event, fields):
        swarm, now = self._swarm, self._swarm.network.loop.time()
        if name in self._dishonest or event not in ("seal", "commit", "void"):
            return
        penalties = penalties_of(swarm.life(name).peer)
        for other, kind, _ in penalties - self._known.get(name, set()):
            if swarm.is_peer(other) and (victim := swarm.name_of(other)) not in self._dishonest:
                sentence = f"without faults {name} penalised {victim} at {now:.0f} s: {kind}"
                self._found.setdefault((victim, kind), sentence)
        self._known[name] = penalties
        if event == "void" and fields["roster"] and self._is_honest_and_new(fields["roster"]):
            sentence = f"without faults round {fields['round']} was aborted at {now:.0f} s: {fields['reason']}"
            self._found.setdefault(fields["roster"], sentence)

    def _is_honest_and_new(self, roster):
        swarm = self._swarm
        if (seal := swarm.seals.get(roster)) is None:  # Nobody has started this round.
            return not self._dishonest
        names = {swarm.name_of(member.peer) for member in seal.members}
        return swarm.sealed_at[bytes.fromhex(roster)] >= self._since and names.isdisjoint(self._dishonest)


def averaged_by_commit(swarm, names):
    """Yield the virtual second of each commit of the final chain, and the tokens of these peers that it has averaged.

    The tokens are those that the islands have counted. Tokens beyond a member's allowance are cut from its update, so
    the ledger does not count them as merged either. Nor does it count the steps that have missed a round and were
    scaled away, which a member leaves out of its weight.
    """
    for commit in swarm.chain(swarm.best_head().id):
        body, commit_id, total = commit.body, hash_of(commit.body), 0.0
        roster = swarm.commit_rosters[commit_id].hex()
        for number, share in enumerate(contributed(body.roster, body.chunks, swarm.layout)):
            name = swarm.name_of(body.roster.members[number].peer)
            if name in names and (brought := swarm.contributions.get((name, roster))) is not None:
                trained = brought.count * swarm.life(name).island.tokens_per_unit
                stated = body.roster.members[number].weight
                total += share * swarm.share(body) * min(trained, stated, allowed_tokens(swarm, body, number))
        yield swarm.committed_at[commit_id], total


def averaged_tokens(swarm, names):
    """Return the tokens that these peers have trained and the final chain has averaged."""
    return sum(tokens for _, tokens in averaged_by_commit(swarm, names))


def check_budget(swarm, dishonest=()):
    """Return the share of its token budget that a run has trained, its violations, and remarks on it.

    Missing the budget by more than one round is a violation. The budget of an unfinished run is as much as its schedule
    has used. The work of ``dishonest`` peers may count or not. The share is None if the run has no budget in tokens.
    """
    manifest, head = swarm.manifest, swarm.best_head()
    rules = manifest.round
    if rules.by != "tokens" or not rules.nodes or head.outer_step < rules.fragments:
        return None, [], []
    is_finished = head.outer_step >= manifest.outer_steps
    # The first round of all fragments but one is shorter, and the closing rounds make up for that.
    rounds = manifest.budget.rounds if is_finished else (head.outer_step - (rules.fragments - 1) / 2) / rules.fragments
    budget = rounds * rules.every
    most = averaged_tokens(swarm, swarm.hosts)
    least = averaged_tokens(swarm, swarm.hosts.keys() - set(dishonest))
    nearest = min(max(budget, least), most)
    sentence = f"the run has trained {nearest / budget:.0%} of its budget{'' if is_finished else ' so far'}"
    if abs(nearest - budget) > rules.every:
        return nearest / budget, [sentence], []
    if is_finished and abs(nearest - budget) > BUDGET * budget:
        return nearest / budget, [], [sentence]
    return most / budget, [], []
