"""Known faults of the protocol on home links. Each is a strict expected failure beside a healthy control."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from atoll.protocol.averaging.roster_builder import make_seal
from atoll.protocol.rules.deadline import SLOWEST, deadline_seconds

from ...churn import parse
from ...churn.trial import prepare

pytestmark = pytest.mark.slow

QUIET = "--faults= --speeds 1 --punches 0 --overlap 0 --fragments 1 --set codec.name=int8 --step-time 0.5"


class KnownFaultError(Exception):
    """The symptom that a test is about. Any other error fails an expected failure too."""


def known(*values, reason):
    return pytest.param(*values, marks=pytest.mark.xfail(strict=True, raises=KnownFaultError, reason=reason))


def require(holds, symptom):
    if not holds:
        raise KnownFaultError(symptom)


def trial_of(options):
    return prepare(parse(f"{QUIET} {options}".split()), 1)


def require_training(trial):
    result = trial.run()
    assert result.delivered is not None, result.violations
    require(not any("does not train" in violation for violation in result.violations), result.violations)
    assert result.violations == []


@pytest.mark.parametrize("ports", [0, known(1, reason="the only reachable member reduces everything")])
def test_one_open_port_does_not_slow_the_rounds(ports):
    require_training(
        trial_of(f"--peers 6 --planned 6 --open {ports} --params 131072 --averaging 60 --rounds 4 --share 0.45")
    )


@pytest.mark.parametrize("ports", [8, known(1, reason="votes are timed by the reducer's own download")])
def test_eight_peers_commit_with_one_open_port(ports):
    trial = trial_of(f"--peers 8 --planned 8 --open {ports} --params 262144 --averaging 100 --step-time 1 --rounds 2")
    require_training(trial)


@pytest.mark.parametrize("conduct", ["", known("--dishonest empty", reason="nobody is blamed for an empty commit")])
def test_the_only_reachable_member_cannot_empty_the_commits(conduct):
    require_training(trial_of(f"--peers 5 --planned 5 --open 1 --bandwidth 2e6 --latency 0.15 --rounds 4 {conduct}"))


@pytest.mark.parametrize("is_late", [False, known(True, reason="a rate is read from bytes that never arrived")])
def test_a_slow_member_recovers_from_one_late_portion(is_late):
    trial = trial_of("--peers 5 --planned 5 --open 5 --averaging 30 --rounds 12")
    swarm, host, rounds = trial.swarm, trial.swarm.hosts["p0"], []
    upload = host.upload / 8
    host.bandwidth(upload=upload)

    def delay_one_portion(name, event, fields):
        if name == "p0" and event == "seal" and 0 in swarm.seals[fields["roster"]].slow:
            rounds.append(swarm.seals[fields["roster"]].members[0].upload)
            if len(rounds) == 2 and is_late:
                host.bandwidth(upload=upload / 4)
                swarm.network.at(swarm.network.loop.time() + 3, lambda: host.bandwidth(upload=upload))

    swarm.hooks.append(delay_one_portion)
    trial.run()
    assert len(rounds) >= 6
    assert rounds[1] > upload / 4
    require(rounds[-1] > upload / 4, f"it states {rounds} B/s of {upload:.0f}")


@pytest.mark.parametrize("lies", [False, known(True, reason="the deadline follows the slowest stated link")])
def test_a_coordinator_cannot_stretch_the_deadline_with_its_stated_rate(lies, monkeypatch):
    trial = trial_of("--peers 4 --planned 4 --open 4 --averaging 30 --rounds 4")
    run, sealed = trial.manifest, []

    def stating(calling, own, **options):
        seal = make_seal(calling, own, **options)
        if not own.weight or sealed:
            return seal
        if lies:
            rate = SLOWEST / trial.links.factor
            members = [replace(one, upload=rate) if one.peer == own.peer else one for one in seal.members]
            limit = deadline_seconds(members, run.layout.wire(0, 0), run.codec.format, run.round.silence)
            seal = replace(seal, members=members, limit=limit)
        sealed.append(seal)
        return seal

    monkeypatch.setattr("atoll.protocol.engine.coordinator.make_seal", stating)
    assert trial.run().violations == []
    assert sealed
    longest = max(commit.body.seal.deadline for commit in trial.swarm.commits.values())
    require(longest < 8 * trial.length, f"members accepted a deadline of {longest:.0f} s")


@pytest.mark.parametrize("conduct", ["accuse", known("subtle", reason="only those who saw a lie know of it")])
def test_a_proven_liar_reduces_no_more(conduct):
    trial = trial_of(f"--peers 8 --planned 8 --open 8 --averaging 10 --rounds 6 --dishonest {conduct}")
    trial.run()
    swarm = trial.swarm
    assert bool(swarm.proofs) == (conduct == "subtle")
    assert len(swarm.bodies()) >= 4
    # The round after the proof may have begun already.
    later = swarm.lied[trial.liar][swarm.named_after.get(trial.liar, 0) + 1 :]
    require(not later, f"it was a reducer in {len(later)} more rounds")


@pytest.mark.parametrize("peers", [8, known(24, reason="a waiting peer reports to everybody")])
def test_a_crowd_leaves_room_at_the_relay(peers):
    """A relay must carry 300 volunteers, of whom 210 are behind NAT."""
    trial = trial_of(f"--peers {peers} --planned 3 --max-group 4 --open 0 --step-time 2 --rounds 1 --params 16384")
    trial.swarm.network.run(asyncio.sleep(45))
    relay = trial.swarm.network.relay
    assert trial.swarm.commits
    require(relay.most_streams / peers <= relay.max_streams / 210, f"{relay.most_streams} streams for {peers} peers")
