"""Time accounting for a simulated swarm, and checks of the protocol's guarantees over a whole run."""

import asyncio
from bisect import bisect_right
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median
from typing import TYPE_CHECKING

from atoll.protocol.base import waits
from atoll.protocol.engine.trigger.round_trigger import MEETING
from atoll.protocol.rules.counting.contributions import contributed
from atoll.protocol.wire.messages import NO_DIGEST, Commit, hash_of

from .bound import Commit as Made
from .bound import Fault, Stall, round_seconds, stalls

if TYPE_CHECKING:
    from .faults import Faults, Strike
    from .swarm import Swarm

SAMPLE_EVERY = 1.0
"""Virtual seconds between two looks at what every peer is doing."""
RECOVERS = 7
"""Silences after a fault's end from which the bound counts its victims among those that can commit."""
APART = frozenset({"split", "cut", "one-way"})
"""Kinds of fault that keep peers which run from one another."""
DEADLY = frozenset({"crash", "power", "old-disk", "corrupt-disk", "lost-disk"})
"""Those that end a process."""
DROPPED = "they are dropped", "committed after all is dropped", "since the last commit are lost"
"""Of the warnings with which a peer says that it has dropped what it had trained."""
PIECES = 10
"""Pieces of work beside the event loop that a peer does one after another from a call to its commit."""
TOGETHER = 2
"""Commits by which the heads of peers that hear each other may lie apart at any moment."""


def inner_seconds(swarm: Swarm) -> float:
    """Until a round is due, for the slowest peer, and grace."""
    rules = swarm.manifest.round
    step = max([0.1, *swarm.steps.values()])
    return max(rules.inner_steps * step, rules.every if rules.by == "time" else 0.0) * (1 + rules.grace)


@dataclass
class Accounts:
    """Watches a swarm under faults, from its start or out of its events. Shares are of peer-seconds: the time of all
    peers together until ``end``."""

    swarm: Swarm
    chaos: Faults | None
    inner: float
    """Seconds of the inner steps of a round and grace, for the slowest peer."""
    fetching: bool = False
    """Whether the state takes long to come: who fetches it counts as out, for as long as it does."""
    computing: float = 0.0
    """Seconds that a piece of work beside the event loop takes at most: of that the bound knows nothing."""
    makers: int = 1
    """Where rounds are by tokens: so many peers make those of a round in its inner steps, and fewer take longer."""
    states: Counter[str] = field(default_factory=Counter)
    trained: int = 0
    """Samples of the time in which at least one peer trained."""
    in_round: int = 0
    """Samples in which nobody trained, and somebody was paused for a call or a round."""
    longest: int = 0
    """Most samples in a row in which nobody trained."""
    samples: int = 0
    voids: list[tuple[float, str]] = field(default_factory=list)
    """Rosters that went void, and calls without a seal (of those the second is empty): when the first one told so. What
    a call cost is one void, however many had entered it."""
    seals: dict[str, float] = field(default_factory=dict)
    """Rosters sealed, and the deadline of each, computed anew."""
    resyncs: Counter[str] = field(default_factory=Counter)
    dropped: int = 0
    """Units that were dropped in going over to another head, or because they had missed too many rounds."""
    excused: float = 0.0
    """Units that peers had not handed over when they went over to another head, or when they said, with reason, that
    they dropped them."""
    fetches: list[Fault] = field(default_factory=list)
    """Who was behind and fetched what it lacked, or had left, from when until when."""
    joins: list[Fault] = field(default_factory=list)
    """Who was catching up, from when until when."""
    replays: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    """By peer, in order: from when until when it worked beside its event loop while it caught up."""
    rounds: list[float] = field(default_factory=list)
    """Seconds from each seal that a member saw to the commit of its averages."""

    def __post_init__(self) -> None:
        self._void = set[str]()
        """Those rosters and calls."""
        self._drops = dict[str, float]()
        """By peer: units that it has just said it drops because of the commit that it is about to apply."""
        for at, name, event, fields in self.swarm.events:
            self._take(at, name, event, fields)
        self.swarm.hooks.append(self._note)

    def _note(self, name: str, event: str, fields: dict[str, object]) -> None:
        self._take(self.swarm.network.loop.time(), name, event, fields)
        life = self.swarm.life(name)
        if event == "resync" and not fields["kept"]:
            self.excused += self.swarm.pending(life)
        elif event == "warning" and str(fields["message"]).startswith("the trainer died; "):
            # While its parameters were moved: nobody knows them any more, whether or not it was in that commit.
            self.excused += self.swarm.pending(life)
        elif event == "warning" and any(said in str(fields["message"]) for said in DROPPED):
            self._drops[name] = self.swarm.pending(life)
        elif event == "commit":
            told = int(str(fields.get("stale_tokens", 0)))
            self.excused += -(-told // 10)
            dropped, shares = self._drops.pop(name, 0.0), fields["contributors"]
            assert isinstance(shares, dict)
            # The one other reason there is: the commit has averaged some of it, and nobody knows any more which part.
            self.excused += dropped if shares.get(str(life.peer.transport.peer_id)) else 0.0

    def _take(self, now: float, name: str, event: str, fields: dict[str, object]) -> None:
        if event == "state":
            joins = fields["state"] == "joining"
            _track(self.fetches, name, now, fields["state"] == "leaving" or (self.fetching and joins))
            _track(self.joins, name, now, joins)
        if event == "void":
            roster = str(fields["roster"])
            if (what := roster or str(fields["call"])) not in self._void:
                self._void.add(what)
                self.voids.append((now, roster))
        elif event == "seal":
            roster = str(fields["roster"])
            if roster not in self.seals:
                self.seals[roster] = round_seconds(self.swarm.seals[roster], self.swarm.manifest)
            # A member allows more for a relay, or for few reducers.
            self.seals[roster] = max(self.seals[roster], float(str(fields["deadline"])))
        elif event == "resync":
            self.resyncs[name] += 1
            self.dropped += int(str(fields["lost_tokens"])) // 10
        elif event == "commit":
            self.dropped += int(str(fields.get("stale_tokens", 0))) // 10
            if fields["took_part"] and fields["averaged"]:
                self.rounds.append(float(str(fields["seconds"])))

    def works(self, name: str, seconds: float) -> None:
        """A peer begins a piece of work beside its event loop that takes so long."""
        if name in self.swarm.lives and self.swarm.life(name).peer.state == "joining":
            now = self.swarm.network.loop.time()
            self.replays.setdefault(name, []).append((now, now + seconds))

    def replaying(self, group: Collection[str], begin: float, until: float) -> float:
        """Seconds between two moments in which anybody of a group did such work to catch up. That is as many pieces as
        commits were missed, not those of one round; what it waits for meanwhile counts against the bound."""
        total, reached = 0.0, begin
        pieces = (piece for name in group for piece in self.replays.get(name, ()) if begin < piece[1])
        for start, end in sorted(piece for piece in pieces if piece[0] < until):
            total += max(min(end, until) - max(start, reached), 0.0)
            reached = max(reached, end)
        return total

    async def watch(self, end: float) -> None:
        """Look at every peer again and again until the virtual second ``end``."""
        loop = self.swarm.network.loop
        idle = 0
        while loop.time() < end:
            await asyncio.sleep(SAMPLE_EVERY)
            states = [self.state(name) for name in self.swarm.hosts]
            self.states.update(states)
            self.samples += 1
            if "training" in states:
                self.trained += 1
                idle = 0
                continue
            self.in_round += "averaging" in states or "entering" in states
            idle += 1
            self.longest = max(self.longest, idle)

    def state(self, name: str) -> str:
        """What a peer is doing."""
        if self.swarm.is_resting(name):
            return "down"
        life = self.swarm.life(name)
        island = life.island
        if not life.running:
            return "down"
        if island is None or life.peer.replica is None:
            return "joining"
        if island.hangs:
            return "hung"
        if island.standing:
            return "averaging" if life.peer.state == "averaging" else "entering"
        if island.progress().leased:
            return "training"
        return "joining" if life.peer.state == "joining" else "leaseless"

    # --- what came of it

    def committed_units(self, end: float) -> int:
        """Sample units averaged along the final chain until ``end``."""
        total = 0.0
        for commit in self.swarm.chain(self.swarm.best_head().id):
            body = commit.body
            commit_id = hash_of(body)
            if self.swarm.committed_at[commit_id] > end:
                break
            roster = self.swarm.commit_rosters[commit_id].hex()
            for member, share in zip(
                body.roster.members, contributed(body.roster, body.chunks, self.swarm.layout), strict=True
            ):
                brought = self.swarm.contributions.get((self.swarm.name_of(member.peer), roster))
                if brought is not None:
                    total += share * brought.count * self.swarm.share(body)
        return round(total)

    def forked_units(self) -> float:
        """Sample units averaged on forks that were left."""
        total = 0.0
        for commit in (commit for fork in self.forks() for commit in fork):
            body, swarm = commit.body, self.swarm
            roster = swarm.commit_rosters[hash_of(body)].hex()
            for member, share in zip(
                body.roster.members, contributed(body.roster, body.chunks, swarm.layout), strict=True
            ):
                what = swarm.contributions.get((swarm.name_of(member.peer), roster))
                total += share * what.count * swarm.share(body) if what is not None else 0.0
        return total

    def unsent_units(self) -> float:
        """Sample units that commits took from their members without crediting them, since not all chunks were sent."""
        swarm, total = self.swarm, 0.0
        for commit_id, commit in swarm.commits.items():
            seal, roster = commit.body.roster, swarm.commit_rosters[commit_id].hex()
            for number, share in enumerate(contributed(seal, commit.body.chunks, swarm.layout)):
                if what := swarm.contributions.get((swarm.name_of(seal.members[number].peer), roster)):
                    spent = swarm.spent(share, is_slow=number in seal.slow)
                    total += (spent - share) * what.count * swarm.share(commit.body)
        return total

    def rounded(self) -> int:
        """Contributions that stand in a commit in a part of its chunks: of each up to a unit is rounded away."""
        swarm = self.swarm
        return sum(
            0 < share < 1
            for commit in swarm.commits.values()
            for share in contributed(commit.body.roster, commit.body.chunks, swarm.layout)
        )

    def averaged_after(self, end: float, trained: dict[str, list[range]]) -> int:
        """How many of these units, by peer, stand whole in the first average of that peer after ``end``."""
        total, left = 0, dict(trained)
        for commit in self.swarm.chain(self.swarm.best_head().id):
            if self.swarm.committed_at[hash_of(commit.body)] > end:
                for name, units in self.swarm.brought(commit):
                    averaged = {unit for span in units for unit in span}
                    total += sum(unit in averaged for span in left.pop(name, []) for unit in span)
        return total

    def gaps(self, end: float) -> list[tuple[float, float, float]]:
        """For each pair of consecutive commits: when, the seconds between them, and what is allowed.

        Allowed are the inner steps, and (v + 1)(D + 3T) + 2(W − 1)T from the last fault, or end of one, in between; v
        counts the rosters, and calls without a seal, that came to nothing since.
        """
        rules = self.swarm.manifest.round
        deadline = max(self.seals.values(), default=4 * rules.silence) + PIECES * self.computing
        times = [at for at in self.swarm.commit_times() if at <= end]
        strikes = self.chaos.log if self.chaos is not None else []
        changes = sorted([s.at for s in strikes] + [s.until for s in strikes] + [f.until for f in self.fetches])
        voids = sorted(at for at, _ in self.voids)
        found = []
        for before, after in pairwise(times):
            last = bisect_right(changes, after) - 1
            since = max(before, changes[last]) if last >= 0 else before
            count = bisect_right(voids, after) - bisect_right(voids, since)
            behind = 2 * (rules.in_flight - 1) * rules.silence
            allowed = since - before + self.inner + (count + 1) * (deadline + 3 * rules.silence) + behind
            found.append((before, after - before, allowed))
        return found

    def stalls(self, end: float) -> tuple[list[Stall], float]:
        """Groups of peers that no fault touched and that made no commit for longer than they may until ``end``, and
        the largest share of what was allowed that any wait took."""
        swarm, rules = self.swarm, self.swarm.manifest.round
        deadline = max(self.seals.values(), default=4 * rules.silence) + PIECES * self.computing
        voids = sorted(at for at, _ in self.voids)
        if self.chaos is not None:
            faults = [Fault(s.at, s.until, frozenset(s.victims), self._stay_connected(s)) for s in self.chaos.log]
        else:
            faults = swarm.network.faults

        # Who goes over to another head soon after a partition, or as it begins, has looked for a way across it first.
        apart = [strike for strike in (self.chaos.log if self.chaos is not None else []) if strike.kind in APART]
        looked, vain = waits.LOOKING(rules.silence), list[Fault]()
        for join in self.joins:
            ends = [
                min(join.until, strike.at + looked)
                for strike in apart
                if join.at - looked <= strike.at < join.until
                and (strike.kind == "split" or join.victims & set(strike.victims))
            ]
            vain += [join._replace(until=max(ends))] if ends else []

        def allowed(begin: float, until: float) -> float:
            count = bisect_right(voids, until) - bisect_right(voids, begin)
            behind = 2 * (rules.in_flight - 1) * rules.silence
            return self.inner + (count + 1) * (deadline + 3 * rules.silence) + behind

        def needs(group: Collection[str], begin: float, until: float) -> float:
            return self.inner * max(self.makers / len(group) - 1, 0.0) + self.replaying(group, begin, until)

        has_relay = swarm.network.relay is not None
        return stalls(
            [
                Made(swarm.committed_at[i], frozenset(swarm.name_of(m.peer) for m in commit.body.roster.members))
                for i, commit in swarm.commits.items()
            ],
            faults + self.fetches + vain,
            [name for name, lives in swarm.lives.items() if lives and lives[-1].island and name not in swarm.ignored],
            end=end,
            quorum=rules.quorum,
            recovers=RECOVERS * rules.silence,
            allowed=allowed,
            founding=waits.LOOKING(rules.silence) + MEETING,
            needs=needs,
            able=lambda group: len(group) == 1 or has_relay or any(swarm.hosts[name].reachable for name in group),
        )

    def _stay_connected(self, strike: Strike) -> bool:
        """Return whether the victims of a fault still reach each other. Two behind NAT need the relay for that."""
        if strike.is_without_server:
            return sum(not self.swarm.hosts[name].reachable for name in strike.victims) < 2
        return strike.kind == "split"

    def averaging(self) -> float:
        """Median seconds from a seal to its commit."""
        return median(self.rounds) if self.rounds else 0.0

    def joined(self, length: float) -> list[float]:
        """For each peer that came back with an empty disk, and was not struck again meanwhile, how many times
        ``length`` seconds until the first commit of the final chain that averages it."""
        strikes = self.chaos.log if self.chaos is not None else []
        found = []
        for number, strike in enumerate(strikes):
            if strike.kind != "lost-disk" or strike.until == float("inf"):
                continue
            (name,) = strike.victims
            later = (other.at for other in strikes[number + 1 :] if name in other.victims)
            ends = min(later, default=float("inf"))
            back = next(
                (
                    at
                    for commit in self.swarm.chain(self.swarm.best_head().id)
                    if strike.until < (at := self.swarm.committed_at[hash_of(commit.body)]) < ends
                    and any(who == name and units for who, units in self.swarm.brought(commit))
                ),
                None,
            )
            if back is not None:
                found.append((back - strike.until) / length)
        return found

    def forks(self) -> list[list[Commit]]:
        """Commits that are not on the final chain, by the fork that they make."""
        chain = {hash_of(commit.body) for commit in self.swarm.chain(self.swarm.best_head().id)}
        branches: dict[bytes, list[Commit]] = {}
        root: dict[bytes, bytes] = {}
        for commit_id, commit in self.swarm.commits.items():
            if commit_id not in chain:
                parent = commit.body.parent
                root[commit_id] = root.get(parent, commit_id)
                branches.setdefault(root[commit_id], []).append(commit)
        return list(branches.values())

    def lost_leases(self) -> tuple[int, list[str]]:
        """Units of leases on the final chain that nobody will use any more, and complaints where they are more than
        one lease for a death or a change of head, or were lost by nothing of the kind.

        One lease is what a peer may hold, by the rule of what it asks for, since it last received one
        (:attr:`.swarm.Life.due`). Each unit is looked for by itself: in what the life that it was leased to used until
        its leases were taken back, in what later lives went on with, and in what is held still. What a later life went
        on with is lost with that one. A lease that never came to its peer is lost, though that may have used the same
        units by one of a fork; and it is lost with those that it held when it asked for it.
        """
        swarm, granted = self.swarm, dict[tuple[str, int, int], set[int]]()
        never, due = dict[tuple[str, int, int], set[int]](), dict[tuple[str, int, int], int]()
        total, complaints = 0, list[str]()
        numbers = {
            (name, life.peer._context.nonce): number
            for name, lives in swarm.lives.items()
            for number, life in enumerate(lives)
        }
        applied: dict[str, set[bytes]] = {}
        for commit in swarm.chain(swarm.best_head().id):
            commit_id = hash_of(commit.body)
            if swarm.committed_at[commit_id] > swarm.leaving_since:
                break  # who leaves a round that the others still commit gets nothing of it
            seal = commit.body.roster
            for lease in commit.body.leases:
                member = seal.members[lease.member]
                name = swarm.name_of(member.peer)
                if name in swarm.ignored:
                    continue  # The swarm does not track which commits a dishonest peer has applied.
                number = numbers[name, member.nonce]
                life = swarm.lives[name][number]
                assert life.island is not None
                if seal.nonce not in life.asked:
                    complaints.append(f"round {seal.round}: {name} has a lease and never entered that call")
                    continue
                units = set(range(lease.span.start, lease.span.start + lease.span.count))
                stretch = life.reached.get(commit_id)
                if stretch is None:
                    stretch = life.asked[seal.nonce]
                    if name not in applied:
                        applied[name] = {hash_of(c.body) for c in swarm.chain(life.peer.head.id)}
                    if not self._over(name, number, stretch) and commit_id not in applied[name]:
                        continue  # it is on its way
                    never.setdefault((name, number, stretch), set()).update(units)
                granted.setdefault((name, number, stretch), set()).update(units)
                due[name, number, stretch] = life.due[seal.nonce]
        ends, inherited = dict[tuple[str, int, int], set[int]](), dict[tuple[str, int, int], int]()
        for at, units in granted.items():
            gone = never.get(at, set())
            for end, lost in self._ends(*at, units - self._kept(*at) - gone).items():
                ends.setdefault(end, set()).update(lost)
                inherited[end] = max(inherited.get(end, 0), due[at])
            ends.setdefault(at, set()).update(gone)
        for (name, number, stretch), lost in ends.items():
            island = swarm.lives[name][number].island
            assert island is not None
            total += len(lost)
            one = due.get((name, number, stretch), inherited.get((name, number, stretch), 0))
            lost -= {unit for span in island.cut for unit in span}  # the steps that trainers died in before
            if not self._over(name, number, stretch):
                if lost:
                    complaints.append(f"{name} lost leases of {len(lost)} units, and neither died nor changed its head")
            elif len(lost) > one:
                complaints.append(f"{name} lost leases of {len(lost)} units at once, one lease is {one}")
        return total, complaints

    def _ends(self, name: str, number: int, stretch: int, lost: set[int]) -> dict[tuple[str, int, int], set[int]]:
        """With the end of which life, and stretch, each of these units was lost that a life was leased: with that of
        the last one that had taken it up from the disk."""
        first, *later = self.swarm.lives[name][number:]
        assert first.island is not None
        last = dict.fromkeys(lost, (name, number, stretch))
        under_way = set(lost) if stretch == len(first.island.revokes) else set()  # what was taken back is not saved
        for at, life in enumerate(later, number + 1):
            if life.island is not None and under_way:
                taken = under_way & {unit for span in life.island.restored for unit in span}
                last.update(dict.fromkeys(taken, (name, at, 0)))
                if life.island.revokes:
                    under_way -= taken
        found = dict[tuple[str, int, int], set[int]]()
        for unit, end in last.items():
            found.setdefault(end, set()).add(unit)
        return found

    def _over(self, name: str, number: int, stretch: int) -> bool:
        """Whether what a life of a peer was leased then has ended: with it, or when its leases were taken back."""
        lives = self.swarm.lives[name]
        life = lives[number]
        assert life.island is not None
        return number < len(lives) - 1 or life.ended is not None or life.done or stretch < len(life.island.revokes)

    def _kept(self, name: str, number: int, stretch: int) -> set[int]:
        """Units that a life of a peer used in a stretch, and those of an earlier life's that the later ones used, or
        hold; what it holds itself, if the stretch lasts."""
        first, *later = self.swarm.lives[name][number:]
        assert first.island is not None
        found = {unit for span in first.island.used_in(stretch) for unit in span}
        if not self._over(name, number, stretch):
            found |= {unit for span in first.island.held for unit in span}
        for at, life in enumerate(later, number + 1):
            if life.island is None:
                continue
            taken = {unit for span in life.island.restored for unit in span}
            spans = [*life.island.used_in(0), *(life.island.held if not self._over(name, at, 0) else ())]
            found |= taken & {unit for span in spans for unit in span}
        return found

    # --- promises

    def check_progress(self, end: float) -> list[str]:
        """Commits came within the bound, and none began at θ₀ again."""
        found = [
            f"{gap:.1f} s from the commit at {at:.1f} s to the next, {allowed:.1f} s at most"
            for at, gap, allowed in self.gaps(end)
            if gap > allowed
        ]
        found += [str(stall) for stall in self.stalls(end)[0]]
        starts = sorted(
            (self.swarm.committed_at[i], self._voters(commit))
            for i, commit in self.swarm.commits.items()
            if commit.body.parent == NO_DIGEST
        )
        found += [
            f"{', '.join(sorted(names))} began the run again from θ₀ at {at:.1f} s"
            for at, names in starts[1:]
            if not (self._kept_apart(*starts[0], at, names) or self._forgot(starts[0][0], at, names))
        ]
        return found

    def _voters(self, commit: Commit) -> set[str]:
        """Names of those who signed a commit. Who is in its roster may have been cut off before the seal came."""
        members = commit.body.roster.members
        return {self.swarm.name_of(members[vote.member].peer) for vote in commit.votes}

    def _kept_apart(self, first: float, founders: set[str], later: float, others: set[str]) -> bool:
        """Whether those who began a chain from θ₀ later could not find the founders of the run: a fault lay between
        them when that began, and until they could have read of it."""
        lasting = [
            strike
            for strike in (self.chaos.log if self.chaos is not None else [])
            if strike.kind in APART and strike.at <= first < strike.until and later < strike.until + MEETING
        ]
        sides = [set(strike.victims) for strike in lasting]
        sides.append({strike.victims[0] for strike in lasting if strike.kind != "split"})
        return any(
            here <= side and not there & side
            for side in sides
            for here, there in ((founders, others), (others, founders))
        )

    def _forgot(self, first: float, later: float, names: set[str]) -> bool:
        """Whether those who began a chain from θ₀ later had come back with empty disks since the run began, and all
        others have been dead since then, beyond a split, or without a head themselves: then nobody could show them
        the run."""
        lives = {
            name: life
            for name, all_of in self.swarm.lives.items()
            for life in reversed(all_of)
            if life.ended is None or life.ended >= later
        }
        blank = {name: life.blank_at for name, life in lives.items() if life.blank_at is not None}
        back = min(blank.get(name, float("-inf")) for name in names)
        away = {name for name, since in blank.items() if since <= back and lives[name].headed_at >= later}
        for strike in self.chaos.log if self.chaos is not None else []:
            if strike.at <= back and later < strike.until + MEETING:
                victims = set(strike.victims)
                if strike.kind == "split":
                    away |= victims if not names & victims else set(self.swarm.hosts) - victims
                elif strike.kind in DEADLY:
                    away |= victims
        return first < back and away >= set(self.swarm.hosts) - names

    def check_together(self, since: float, excused=()) -> list[str]:
        """Every peer that is not ``excused`` and had no fault after ``since`` is near the end of the best chain."""
        chain = [NO_DIGEST, *(hash_of(commit.body) for commit in self.swarm.chain(self.swarm.best_head().id))]
        recent = set(chain[-1 - TOGETHER :])
        now = self.swarm.network.loop.time()
        found = []
        for name in self.swarm.hosts:
            life = self.swarm.life(name)
            if self.swarm.is_resting(name) or (self.chaos is not None and self.chaos.touched(name, since)):
                continue
            if not life.running:
                found.append(f"{name} does not run at {now:.1f} s")
            elif life.peer.head.id not in recent and name not in excused:
                where = chain.index(life.peer.head.id) if life.peer.head.id in chain else None
                place = "on another fork" if where is None else f"{len(chain) - 1 - where} commits behind"
                found.append(f"{name} is {place} at {now:.1f} s, {now - since:.0f} s after the last fault")
        return found

    def check_everyone_contributes(self, since: float, excused=()) -> list[str]:
        """Every peer but the ``excused`` is in some commit after ``since``, or waits because every seat is taken."""
        inside = {
            name
            for commit_id, commit in self.swarm.commits.items()
            if self.swarm.committed_at[commit_id] > since
            for name, units in self.swarm.brought(commit)
            if units
        }
        inside |= set(excused)
        inside |= {name for name, lives in self.swarm.lives.items() if lives and lives[-1].peer.standby}
        inside |= {name for name, node in self.swarm.nodes.items() if node.rested_at > since or node.is_resting}
        return [f"{name} contributed nothing after {since:.1f} s" for name in self.swarm.hosts if name not in inside]


def _track(found: list[Fault], name: str, now: float, begins: bool) -> None:
    """A peer begins what ``found`` tells of, or does something else now."""
    last = next((i for i in reversed(range(len(found))) if name in found[i].victims), None)
    if last is not None and found[last].until == float("inf"):
        found[last] = found[last]._replace(until=now)
    if begins:
        found.append(Fault(now, float("inf"), frozenset([name])))
