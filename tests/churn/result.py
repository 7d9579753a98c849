"""The figures of one seed, and the line that reports them."""

from dataclasses import dataclass, field
from typing import Any

from atoll.protocol.rules.counting.contributions import contributed

from ..simulated.accounts import SAMPLE_EVERY, Accounts
from ..simulated.ideal import Progress
from .scores import Scores


@dataclass
class Result:
    """The outcome of one seed. Shares are of peer-seconds: the time of all peers together while faults strike."""

    seed: int
    peers: int
    seconds: float
    settings: dict[str, Any] = field(default_factory=dict)
    """Everything that shapes the run, including what was drawn from the seed."""
    faults: dict[str, int] = field(default_factory=dict)
    conditions: str = ""
    """A hash of the peers' links and of the schedule of faults. Only results with the same one can be paired."""
    scores: Scores | None = None
    """The scores, if the trial went on until a budget was finished."""
    progress: Progress = field(default_factory=Progress)
    """The ledger of the healthy time, and the shares of the ideal that were reached."""
    budget: float | None = None
    """The share of its token budget that the run has trained, if it has one."""
    goodput: float = 0.0
    """The time whose inner steps were averaged on the final chain, at the latest by the first commit after the end."""
    loss: dict[str, float] = field(default_factory=dict)
    """Where the other time went. down: crashed or frozen. hung: the trainer hung or restarted. joining, leaseless: up
    without samples. entering, averaging: paused for a round. forked, dropped, crashed: trained, and lost with a fork, a
    change of head or a process. pending: trained, and not averaged yet."""
    uptime: float = 0.0
    """The share of the time in which at least one peer trained."""
    in_round: float = 0.0
    """The share in which nobody trained, and somebody was paused for a round."""
    longest_pause: float = 0.0
    """The most seconds for which nobody trained."""
    commits: int = 0
    paced: int = 0
    """Commits to which a slow member contributed."""
    lone: int = 0
    """Single-peer commits."""
    outer_steps: int = 0
    rosters: int = 0
    void: int = 0
    """Aborted rounds."""
    unsealed: int = 0
    """Matchmakings that ended without a roster."""
    resyncs: int = 0
    forks: list[int] = field(default_factory=list)
    """The number of commits on each abandoned fork."""
    commit_seconds: dict[str, float] = field(default_factory=dict)
    """The time from one commit to the next: p50, p90, p99 and max."""
    of_bound: float = 0.0
    """The largest such time, as a share of its bound."""
    lost_units: int = 0
    """Sample units that were trained on and not averaged."""
    lost_leases: int = 0
    """Sample units that were leased and never trained on."""
    averaging: float = 0.0
    """The median time from a roster to its commit, as a share of a round's training time."""
    joined: list[float] = field(default_factory=list)
    """For each peer that returned with an empty disk, the rounds until it contributed."""
    relay_streams: int = 0
    """The most streams that the relay held at once."""
    cpu_seconds: float = 0.0
    trace: str = ""
    violations: list[str] = field(default_factory=list)
    """The bugs, which fail the seed."""
    remarks: list[str] = field(default_factory=list)
    """Where the run was slow. That lowers its scores, and does not fail the seed."""
    replay: str = ""
    code: str = ""
    """The hash of the code that ran (:func:`.command.code`)."""


def conclude(result: Result, accounts: Accounts, seconds: float, used: int, pending: int, after: int) -> None:
    """Fill in the figures.

    Of the sample units ``used`` within ``seconds``, ``pending`` were never averaged, and ``after`` were averaged by the
    first commit after that time. Those count too, because ending in the middle of a round loses nothing.
    """
    swarm, states = accounts.swarm, accounts.states
    looks = max(states.total(), 1)
    units = accounts.committed_units(seconds) + after
    result.lost_units = used - units - pending
    training = states["training"] / looks
    share = training / max(used, 1)  # of the time, for each unit trained on
    result.goodput = round(units * share, 4)
    forks = accounts.forks()
    left = sum(
        len(piece) * swarm.share(commit.body)
        for fork in forks
        for commit in fork
        for _, units in swarm.brought(commit)
        for piece in units
    )
    forked = min(result.lost_units, round(left))
    dropped = min(accounts.dropped, result.lost_units - forked)
    result.loss = {kind: states[kind] / looks for kind in ("down", "joining", "leaseless", "entering", "averaging")}
    if states["hung"]:
        result.loss["hung"] = states["hung"] / looks
    result.loss |= {
        "forked": forked * share,
        "dropped": dropped * share,
        "crashed": (result.lost_units - forked - dropped) * share,
        "pending": pending * share,
    }
    result.loss = {kind: round(value, 4) for kind, value in result.loss.items()}
    result.uptime = round(accounts.trained / max(accounts.samples, 1), 4)
    result.in_round = round(accounts.in_round / max(accounts.samples, 1), 4)
    result.longest_pause = accounts.longest * SAMPLE_EVERY
    result.commits = len(swarm.commits)
    result.paced = sum(
        any(shares[member] for member in body.roster.slow)
        for body in (commit.body for commit in swarm.commits.values())
        for shares in [contributed(body.roster, body.chunks, swarm.layout)]
    )
    result.lone = sum(len(commit.body.roster.members) == 1 for commit in swarm.commits.values())
    result.outer_steps = max((commit.body.outer_step for commit in swarm.commits.values()), default=0)
    result.rosters = len(accounts.seals)
    voids = [roster for at, roster in accounts.voids if at < swarm.leaving_since]
    result.void = sum(map(bool, voids))
    result.unsealed = len(voids) - result.void
    result.resyncs = accounts.resyncs.total()
    result.forks = [len(fork) for fork in forks]
    gaps = accounts.gaps(seconds)
    times = sorted(gap for _, gap, _ in gaps)
    if times:
        for name, part in (("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("max", 1.0)):
            result.commit_seconds[name] = round(times[min(int(part * len(times)), len(times) - 1)], 3)
        result.of_bound = round(max(*(gap / allowed for _, gap, allowed in gaps), accounts.stalls(seconds)[1]), 3)
    result.lost_leases, complaints = accounts.lost_leases()
    swarm.violations += complaints


def describe_time(shares: dict[str, float]) -> str:
    return ", ".join(f"{kind.replace('_', ' ')} {share:.0%}" for kind, share in shares.items() if share >= 0.005)


def _judged(result: Result) -> str:
    progress = result.progress
    if progress.whole is None:
        text = "UNCHECKED, because a quorum was healthy for fewer than five rounds"
    elif progress.calm is None:
        text = f"{progress.whole:.0%} of the ideal, but too short to be judged without faults"
    else:
        text = f"{progress.whole:.0%} of the ideal"
    if progress.peers:
        text += f", each of {len(progress.peers)} peers {min(progress.peers.values()):.0%} or more"
    text += f" ({describe_time(progress.time)})"
    return text if result.budget is None else f"{text}, {result.budget:.0%} of the budget"


def describe(result: Result) -> str:
    settings, start = result.settings, f"seed {result.seed}, {result.peers} peers"
    if "planned" in settings:
        start += f" ({settings['planned']} planned, {settings['hidden']} behind NAT)"
    start += ": "
    if (scores := result.scores) is not None:
        start += f"of all present compute, {describe_time(scores.present)}; budget after {scores.seconds:.0f} s; "
    start += _judged(result)
    if scenes := settings.get("scenes"):
        return (
            f"{start}; changes {', '.join(scenes)}; {sum(result.faults.values())} "
            f"faults, {result.outer_steps} outer steps; {result.cpu_seconds:g} s of CPU"
        )
    if not result.loss:
        return f"{start}; {result.outer_steps} outer steps in {result.seconds:.0f} s; {result.cpu_seconds:g} s of CPU"
    waits = ", ".join(f"{name} {value:g} s" for name, value in result.commit_seconds.items())
    loss = ", ".join(f"{kind} {value:.1%}" for kind, value in result.loss.items())
    took = (
        f"averaging takes {result.averaging:.0%} of the inner steps; " if settings.keys() & {"sizes", "relay"} else ""
    )
    if result.paced:
        took += f"{result.paced} commits with slow members; "
    if result.joined:
        took += f"in a commit {', '.join(f'{rounds:g}' for rounds in result.joined)} rounds after an empty disk; "
    return (
        f"{start}; of all time, goodput {result.goodput:.1%} ({loss}), uptime {result.uptime:.1%}, "
        f"all paused for a round {result.in_round:.1%}, for {result.longest_pause:g} s at most; "
        f"{sum(result.faults.values())} faults, {result.outer_steps} outer steps, {result.commits} commits "
        f"({result.lone} lone) of {result.rosters} rosters, {result.void} void, {result.unsealed} without a seal; "
        f"{len(result.forks)} forks of {sum(result.forks)} commits, {result.resyncs} re-synchronised; "
        f"{result.lost_units} units and {result.lost_leases} leased ones lost; "
        f"between commits {waits}, {result.of_bound:.0%} of the bound; {took}{result.cpu_seconds:g} s of CPU"
    )
