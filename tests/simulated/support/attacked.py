"""A swarm with one hostile member of the all-reduce, and checks of the outcome."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.wire.messages import Commit, hash_of

from ...hostile import (
    CONSTANTS,
    HONEST,
    HOSTILE,
    Attack,
    Case,
    HostileRound,
    constant_where_it_is_told,
    verdict,
)
from ..swarm import Swarm, manifest

LIMIT = 120.0
"""Virtual seconds in which everything must have happened; without a hostile peer it takes 8."""


class Attacked(Swarm):
    """A swarm whose fourth peer plays a case in its next rounds with weights after the second commit."""

    def __init__(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, reduces: bool = True, **rules: Any) -> None:
        rules["round"] = {"quorum": 3, **rules.get("round", {})}
        super().__init__(manifest(budget={"rounds": 40}, **rules), seed=1)
        for name in [*HONEST, HOSTILE]:
            # Whom nobody reaches has no part.
            self.add(name, reachable=reduces or name != HOSTILE)
        self.ids = {name: str(host.peer_id) for name, host in self.hosts.items()}
        self.attack = Attack(self.ids[HOSTILE], tmp_path / "unpickled", began=self._began)
        monkeypatch.setattr("atoll.protocol.engine.rounds.round_runner.Round", self.attack.round)

    def _began(self, current: HostileRound) -> None:
        if current.case.act in CONSTANTS:
            brought = self.contributions[(HOSTILE, current.roster_id.hex())]
            constant_where_it_is_told(current, brought.x)

    def agree(self) -> bool:
        """Whether all the honest are at one head now."""
        return len({self.life(name).peer.head.id for name in HONEST}) == 1

    def of_roster(self, roster: str) -> Commit | None:
        return next((c for c in self.commits.values() if hash_of(c.body.roster).hex() == roster), None)

    def play(self, case: Case, *, rounds: int = 1) -> None:
        """Play a case in so many rounds, then go on for one more."""

        async def main() -> None:
            loop = self.network.loop
            while len(self.commits) < 2 and loop.time() < LIMIT:
                await asyncio.sleep(0.1)
            self.attack.case, self.attack.once = case, rounds == 1
            while len(self.attack.rosters) < rounds and loop.time() < LIMIT:
                await asyncio.sleep(0.1)
            self.attack.case = None
            while len(self.commits) < 4 and loop.time() < LIMIT:
                await asyncio.sleep(0.1)
            await asyncio.sleep(3 * self.manifest.round.silence)
            while not self.agree() and loop.time() < LIMIT:
                await asyncio.sleep(0.05)

        self.network.run(main())
        if case.act.__name__ == "noise":
            # Damage that decodes is what it brought, whatever it has trained.
            self.violations = [sentence for sentence in self.violations if "mean off" not in sentence]
        assert self.violations == []
        assert [self.life(name).error for name in HONEST] == [None] * 3
        assert self.agree(), {name: self.life(name).peer.head for name in HONEST}
        assert len(self.commits) >= 4


def completed_without(case: Case, swarm: Attacked) -> None:
    """Play the case, and see that the attacked roster commits and that the hostile peer is named as the case says."""
    swarm.play(case)
    commit = swarm.of_roster(swarm.attack.rosters[0])
    assert commit is not None, swarm.named("void")
    refused = [(name, fields) for _, name, fields in swarm.named("refused")]
    assert verdict(case, swarm.attack, swarm.ids, refused, commit) == []


def refused_by(swarm: Swarm, honest: Sequence[str]) -> set[str]:
    """Who is refused by the honest."""
    return {swarm.name_of(fields["peer"]) for _, name, fields in swarm.named("refused") if name in honest}


def check_honest_whole(swarm: Swarm, honest: Sequence[str], healed_on: bytes = b"") -> None:
    """Every chunk of every commit is the mean of all the honest, at least.

    Peers may disagree on who leads just after a partition, so the roster on the base ``healed_on`` may lack some.
    """
    for commit in swarm.commits.values():
        members = commit.body.roster.members
        due = set(honest)
        if commit.body.parent == healed_on:
            due &= {swarm.name_of(member.peer) for member in members}
        for index, entry in enumerate(commit.body.chunks):
            inside = {swarm.name_of(members[i].peer) for i in members_in(entry.contributors, len(members))}
            assert inside.issuperset(due), (commit.body.round, index, inside)
