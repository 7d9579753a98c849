"""Decides, tick by tick, which simulated peers train and when rounds start and end. No peer or round ever fails.

This module holds counters and no tensors. :class:`.simulate.Simulation` adds training.
"""

from dataclasses import dataclass, field

from atoll.organiser.drafts.tables import Tables
from atoll.protocol.rules.counting.budget import stretch_of
from atoll.protocol.rules.manifest import Manifest

from .scenario import Scenario
from .ticks import counted_tokens, delay_ticks, divided_batch, pause_ticks, run_ticks, trainer_speeds


@dataclass
class Work:
    """One peer's uncommitted work on one fragment."""

    steps: int = 0
    tokens: int = 0
    age: int = 0
    """The commits that this work has missed, because the group was full."""
    removed: int = 0
    """The inner steps that the ``shorten`` staleness rule has removed."""
    before: int = 0
    """The inner steps that were taken before the fragment's last commit."""


@dataclass
class Pace:
    """How fast a peer trains."""

    speed: float
    share: float | None
    """Its mean part of a divided batch, in sequences. With None, each of its steps has ``inner.batch``."""
    spare: float = 0.0
    """The sequences that it has had time for, but that have not filled a step yet."""
    remainder: float = 0.0
    """The fraction of a sequence that its steps so far have lacked."""

    def batches(self, now: int, batch: int) -> list[int]:
        """Return the batch of each step that the peer ends in this tick, given ``inner.batch``."""
        if self.share is None:
            return [batch] * (int(self.speed * now) - int(self.speed * (now - 1)))
        self.spare += self.speed * batch
        steps = []
        # A share of 2.5 sequences is reached by alternating between 2 and 3.
        while (size := int(self.share + self.remainder + 1e-9)) <= self.spare + 1e-9:
            self.remainder += self.share - size
            self.spare -= size
            steps.append(size)
        return steps


@dataclass
class Entry:
    """One peer's counters at the moment it joined a round."""

    steps: int
    tokens: int
    age: int
    payloads: list[bytes] = field(default_factory=list)
    """The encoded contribution, one payload per chunk. Empty when nothing is trained."""


@dataclass
class Round:
    """A running round of one fragment."""

    due: int
    """The tick at which the round ends."""
    entered: dict[int, Entry]
    """The members, by peer number."""


class Scheduler:
    """The round schedule of one simulated run. Call :meth:`tick` for ticks 1 to ``ticks``.

    Subclasses act on the schedule by overriding the hooks at the end of the class. Peers are identified by number.
    """

    def __init__(self, manifest: Manifest, scenario: Scenario) -> None:
        self.manifest, self.scenario = manifest, scenario
        rules, tables = manifest.round, Tables.of(manifest.model_dump())
        self.model, self.data, self.inner = tables.model, tables.data, tables.inner
        self.inner_steps = rules.inner_steps
        self.step_tokens = self.inner.batch * self.model.context
        self.ticks = run_ticks(scenario, manifest.budget.rounds, rules, self.step_tokens)
        self.tau = delay_ticks(scenario, rules, trains_through=manifest.trains_through)
        """The overlap: how many ticks a round takes."""
        speeds = trainer_speeds(scenario, rules)
        shares = divided_batch(manifest, speeds) if manifest.batch else [None] * len(speeds)
        self.paces = [Pace(speed, share) for speed, share in zip(speeds, shares, strict=True)]
        count = self.fragments = manifest.layout.fragments
        # A head start staggers the fragments' first rounds. The last fragment waits for a whole round.
        early = [self.inner_steps - (fragment + 1) * self.inner_steps // count for fragment in range(count)]
        self.work = [[Work(steps) for _ in speeds] for steps in early]
        """The uncommitted work by fragment, and then by peer."""
        self.rounds: list[Round | None] = [None] * count
        self.outer_steps = [0] * count
        self.commits = 0
        self.committed_tokens = 0.0
        """The tokens that commits have counted. Each fragment's commit counts its share of a token."""
        self.stepped = 0
        """The tick of the last outer step."""
        self.rank = manifest.codec.rank if manifest.codec.window else 0
        """The current rank of the low-rank factors if the run re-estimates it, otherwise 0."""

    def tick(self, now: int) -> None:
        """Let the peers train, then end and start the rounds that are due.

        The last tick flushes: it runs rounds until no peer has uncommitted steps.
        """
        for peer, pace in enumerate(self.paces):
            for batch in pace.batches(now, self.inner.batch):
                tokens = self._inner_step(peer, batch, *self._position(peer, now))
                for works in self.work:
                    works[peer].steps += 1
                    works[peer].tokens += tokens
        last = now == self.ticks
        for fragment, flight in enumerate(self.rounds):
            if flight is not None and (last or flight.due <= now):
                self._commit(fragment, flight, now)
        for fragment in range(self.fragments):
            if not last and self.rounds[fragment] is None and self._is_due(fragment, now):
                flight = self._start(fragment, now)
                if self.tau == 0:
                    self._commit(fragment, flight, now)
            while last and self._contributors(fragment):
                self._commit(fragment, self._start(fragment, now), now)

    def _position(self, peer: int, now: int) -> tuple[int, int]:
        """Return the peer's place in the learning-rate schedule, in outer steps and further inner steps."""
        if self.manifest.round.least_steps:
            # Rounds shorten with the rank, so their number is unknown. The schedule follows the time instead.
            planned = self.manifest.budget.rounds * self.inner_steps
            return divmod((now - 1) * planned // self.ticks, self.inner_steps)
        # This is the place of a node with one fragment. It stays constant during a round that started on time.
        return self.commits // self.fragments, self.work[-1][peer].steps

    def _contributors(self, fragment: int) -> list[int]:
        return [peer for peer, work in enumerate(self.work[fragment]) if work.tokens > 0]

    def _is_due(self, fragment: int, now: int) -> bool:
        rules = self.manifest.round
        able = [self.work[fragment][peer] for peer in self._contributors(fragment)]
        if self.manifest.codec.window and any(self.rounds):
            return False  # The rank may only change between rounds.
        quorum = max(min(rules.quorum, self.scenario.peers), self.manifest.schedule.needed(len(self.paces)))
        if rules.by == "tokens":
            held = counted_tokens([work.tokens for work in able], rules, rules.weight_cap)
            # With a divided batch, the rounds stretch to keep the run on its budget.
            stretch = stretch_of(self.commits, self.committed_tokens, self.manifest) if rules.nodes else 1
            turn = self.fragments if self.outer_steps[fragment] else fragment + 1
            return len(able) >= quorum and held >= rules.every * stretch * turn / self.fragments
        if rules.by == "time":
            # As in the protocol, the fragments take turns, and the interval starts at the last outer step.
            has_turn = self.commits % self.fragments == fragment and not any(self.rounds)
            return has_turn and len(able) >= quorum and now - self.stepped >= pause_ticks(self.scenario, rules)
        wanted = self.manifest.inner_steps(self.rank)
        return sum(work.steps >= wanted for work in able) >= quorum

    def _start(self, fragment: int, now: int) -> Round:
        entered = {peer: self._contribution(peer, fragment) for peer in sorted(self._members(fragment))}
        flight = self.rounds[fragment] = Round(now + self.tau, entered)
        return flight

    def _members(self, fragment: int) -> list[int]:
        """Return up to ``max_group`` contributors, chosen by tokens, but with allowances first by the rounds missed."""
        rules = self.manifest.round

        def place(peer: int) -> tuple[int, int, int]:
            work = self.work[fragment][peer]
            return -work.age if rules.robust else 0, -work.tokens, peer

        return sorted(self._contributors(fragment), key=place)[: rules.max_group]

    def _contribution(self, peer: int, fragment: int) -> Entry:
        """Enter the peer into a round, and shorten a stale contribution if the manifest asks for that."""
        work = self.work[fragment][peer]
        length = work.steps - work.removed
        share = self.manifest.stale.share(work.age, length, work.steps - work.before)
        if share < 1:
            work.removed = work.steps - round(length * share)
        return Entry(work.steps, work.tokens, work.age, self._encode(peer, fragment, share))

    def _commit(self, fragment: int, flight: Round, now: int) -> None:
        self.rounds[fragment] = None
        self.commits += 1
        self.outer_steps[fragment] += 1
        self.stepped = now
        tokens = [entry.tokens for entry in flight.entered.values()]
        self.committed_tokens += counted_tokens(tokens, self.manifest.round) / self.fragments
        self._on_commit(fragment, flight)
        for peer, work in enumerate(self.work[fragment]):
            if entry := flight.entered.get(peer):
                later = work.steps - entry.steps
                self.work[fragment][peer] = Work(later, work.tokens - entry.tokens, before=later)
                continue
            work.before = work.steps
            work.age = work.age + 1 if work.tokens else 0
            if self.manifest.stale.drops(work.age):
                self._discard(peer, fragment)

    # ---------------------------------------------------------------- hooks

    def _inner_step(self, peer: int, batch: int, outer: int, steps: int) -> int:
        """Take one inner step at this point of the learning-rate schedule, and return the tokens that count."""
        return batch * self.model.context

    def _encode(self, peer: int, fragment: int, share: float) -> list[bytes]:
        """Scale the peer's pseudo-gradient by ``share``, freeze it, and return its payloads."""
        return []

    def _discard(self, peer: int, fragment: int) -> None:
        """Give up the peer's uncommitted work on a fragment."""
        self.work[fragment][peer] = Work()

    def _on_commit(self, fragment: int, flight: Round) -> None:
        """Called when a round commits."""


def rounds_made(manifest: Manifest, scenario: Scenario) -> int:
    """Return how many rounds the learning-rate schedule must span to end with the run.

    A real run ends after its last round. A simulated one has a fixed number of ticks, so its rounds must be counted.
    """
    if scenario.method == "data-parallel" or manifest.round.least_steps:
        return manifest.budget.rounds
    run = Scheduler(manifest, scenario)
    for now in range(1, run.ticks + 1):
        run.tick(now)
    return max(run.commits // run.fragments, 1)
