"""A ledger of where the peers' time goes in a simulated run.

The ledger looks at every island at regular moments. Afterwards it follows each step that was in progress into the
commits of the final chain. It reads the islands, the rosters and the commits, and nothing that a peer says of itself.
"""

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from statistics import median_high
from typing import Any

from atoll.protocol.rules.counting.contributions import contributed
from atoll.protocol.wire.messages import hash_of

from .merged import speeds

KINDS = ("merged", "paused", "no_samples", "behind", "partial", "clipped", "aborted", "lost")
"""Where the time of a peer with a seat can go.

merged: its step reached the model. paused: it stood still for a round. no_samples: it had none, although it was at the
head. behind: it was catching up, or its step missed a round and was scaled down for that. partial: only a portion of
its update was sent. clipped: robust merging removed it, or it exceeded the allowance. aborted: it stood still for a
round that failed, or its step went into a fork. lost: its step was never averaged, for example after a crash.
"""
STANDING_BY, HUNG = "standing_by", "hung"
PRESENT = (*KINDS, STANDING_BY, HUNG)
"""Where the time of any peer can go while its process runs and its owner has not paused it."""
OPEN_SPEED = 8
"""The multiple of the median member's tokens that counts in a run with a divided batch."""


@dataclass
class Look:
    """What a running peer did at one moment. ``parts`` divides that moment among :data:`PRESENT`."""

    at: float
    name: str
    parts: dict[str, float] = field(default_factory=dict)
    swarm: Any = None
    unit: int | None = None
    """The first sample unit of the step in progress."""
    roster: bytes | None = None
    """The round for which it stood still."""


class TimeLedger:
    """Watches ``run``, a :class:`.swarm.Swarm` or :class:`.steered.SteeredRun`, every ``every`` virtual seconds."""

    def __init__(self, run, names, every):
        self._run, self._names, self.every = run, list(names), every
        self.looks: list[Look] = []
        self._is_closed = False
        self._schedule()

    def _schedule(self):
        loop = self._run.network.loop
        loop.kernel_at(loop.time() + self.every, self._look)

    def _look(self):
        if not self._is_closed:
            now = self._run.network.loop.time()
            self.looks += filter(None, (self._look_at(name, now) for name in self._names))
            self._schedule()

    def _look_at(self, name, now):
        """Return what a peer does, or None if it is down or is paused by its owner."""
        run = self._run
        if not run.hosts[name].running or name in run.pauses:
            return None
        swarm, life = run.current(name)
        if run.is_standing_by(name):
            return Look(now, name, {STANDING_BY: 1.0})
        if life is None or not life.running or life.island.is_parked:
            return Look(now, name, {"behind": 1.0})
        island, peer = life.island, life.peer
        if peer.replica is None:
            return Look(now, name, {"behind": 1.0})
        if island.hangs:
            return Look(now, name, {HUNG: 1.0})
        is_behind = peer.head.height < swarm.best.height
        if island.next_unit is None:
            return Look(now, name, {"behind" if is_behind else "no_samples": 1.0})
        if not island.standing:
            return Look(now, name, swarm=swarm, unit=island.next_unit)
        roster = next((flight.round.roster_id for flight in peer._flights), None)
        if roster is None:
            return Look(now, name, {"behind" if is_behind else "paused": 1.0})
        return Look(now, name, swarm=swarm, roster=roster)

    def close(self):
        """Stop watching, and settle each look by the commits so far."""
        self._is_closed = True
        for swarm in self._run.swarms():
            fates = _Fates(swarm, [look for look in self.looks if look.swarm is swarm])
            for look in fates.looks:
                look.parts = fates.parts_of(look)


def shares(looks, weights, kinds=KINDS):
    """Return the share of each of ``kinds`` in some looks. ``weights`` has each peer's speed."""
    totals = Counter()
    for look in looks:
        for kind, part in look.parts.items():
            totals[kind] += part * weights[look.name]
    whole = sum(totals[kind] for kind in kinds)
    return {kind: totals[kind] / whole for kind in kinds} if whole else {}


def allowed_tokens(swarm, body, number):
    """Return the most tokens that count for a member of a commit."""
    rules = swarm.manifest.round
    if not rules.robust:
        return math.inf
    shares = zip(body.roster.members, contributed(body.roster, body.chunks, swarm.layout), strict=True)
    usual = median_high([member.weight for member, arrived in shares if arrived] or [0])
    return max(speeds(body, swarm.manifest)[number], OPEN_SPEED if rules.nodes else 1) * usual


def kept_of(swarm, body, number, trained):
    """Return the share of a member's ``trained`` tokens that robust merging and the limits of a run leave."""
    members, rules = body.roster.members, swarm.manifest.round
    member, bringing = members[number], [member for member in members if member.weight]
    kept = min(rules.weight_cap / trained, 1.0)
    if rules.robust:
        allowance = 1 if rules.nodes else speeds(body, swarm.manifest)[number]
        most_tokens = allowed_tokens(swarm, body, number)
        most_steps = allowance * max(median_high(each.steps for each in bringing), 1)
        kept *= min(most_tokens / member.weight, most_steps / max(member.steps, 1), 1.0)
    return kept * (1 - body.clipped[number] / 255) if body.clipped else kept


class _Fates:
    """What the commits of one swarm made of the steps in some looks."""

    def __init__(self, swarm, looks):
        self._swarm, self.looks = swarm, looks
        chain = swarm.chain(swarm.best_head().id)
        self._final = {swarm.commit_rosters[hash_of(commit.body)] for commit in chain}
        self._units = defaultdict(list)
        for look in looks:
            if look.unit is not None:
                self._units[look.name].append(look.unit)
        self._units = {name: sorted(set(units)) for name, units in self._units.items()}
        self._taken = defaultdict(list)
        """By peer, fragment and unit: the time of each roster that took it, the share that arrived, and that kept."""
        self._forked = set()
        self._missed = defaultdict(list)
        """By peer and fragment: the times of the rosters that averaged without it, although they had room."""
        for commit_id, commit in swarm.commits.items():
            if commit.body.chunks:
                self._note(commit.body, swarm.commit_rosters[commit_id])

    def _note(self, body, roster):
        swarm, seal = self._swarm, body.roster
        sealed_at, absent = swarm.sealed_at[roster], set(self._units)
        for number, arrived in enumerate(contributed(seal, body.chunks, swarm.layout)):
            name = swarm.name_of(seal.members[number].peer)
            brought = swarm.contributions.get((name, roster.hex()))
            if not (brought and brought.count and seal.members[number].weight and (arrived or number in seal.slow)):
                continue
            absent.discard(name)
            kept = kept_of(swarm, body, number, brought.count * swarm.life(name).island.tokens_per_unit)
            units = self._units.get(name, [])
            for span in brought.units:
                for unit in units[bisect_left(units, span.start) : bisect_left(units, span.stop)]:
                    if roster in self._final:
                        self._taken[name, body.fragment, unit].append((sealed_at, arrived, kept))
                    else:
                        self._forked.add((name, unit))
        if roster in self._final and len(seal.members) < swarm.manifest.round.max_group:
            for name in absent:
                self._missed[name, body.fragment].append(sealed_at)

    def parts_of(self, look):
        if look.roster is not None:
            return {"paused" if look.roster in self._final else "aborted": 1.0}
        layout, parts = self._swarm.layout, Counter()
        for fragment in range(layout.fragments):
            size = layout.fragment(fragment).parameters / layout.parameters
            for kind, part in self._in_fragment(look, fragment).items():
                parts[kind] += size * part
        return dict(parts)

    def _in_fragment(self, look, fragment):
        swarm = self._swarm
        taken = self._taken.get((look.name, fragment, look.unit))
        # The step in progress ends too late for a roster that is being formed.
        ended = look.at + 2 * swarm.steps.get(look.name, 0.1) + swarm.manifest.round.silence / 5
        missed = next((at for at in self._missed[look.name, fragment] if at > ended), None)
        if not taken:
            is_forked = (look.name, look.unit) in self._forked
            return {"aborted" if is_forked else "lost" if missed is None else "behind": 1.0}
        if missed is not None and missed < taken[0][0] and swarm.manifest.round.stale == "shorten":
            return {"behind": 1.0}
        arrived = min(sum(share for _, share, _ in taken), 1.0)
        kept = taken[0][2]
        return {"merged": arrived * kept, "clipped": arrived * (1 - kept), "partial": 1 - arrived}
