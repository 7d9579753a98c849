"""Simulates the run of a record (see :mod:`.shaped_run`) with the same rules, speeds and links."""

from tests.churn.homes import Machines
from tests.churn.manifests import shrunk
from tests.churn.options import parse
from tests.churn.scenarios import MBIT, World
from tests.churn.trial import ScenarioTrial
from tests.simulated.ideal import UNIT_TOKENS
from tests.simulated.real_scale import RealScale
from tests.simulated.time_ledger import shares

from atoll.protocol.base.rates import Caps
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import hash_of

from ..support.common import Row
from .real_ledger import DRAINING, window
from .shaped_run import BATCH, CONTEXT, SERVER_MBIT, STEP_SECONDS

PAYLOAD = 1448 / 1514
"""The share of an Ethernet frame that TCP's payload has. A shaped link counts the frames, and a simulated one not."""
LATENCY = 0.002


def world_of(record: Row, rounds: int) -> World:
    real = Manifest.from_toml(record["manifest"])
    # A simulated sample unit has fewer tokens than a real one.
    rules = {"weight_cap": real.round.weight_cap * UNIT_TOKENS // CONTEXT}
    manifest = shrunk(real.replace(model={"context": UNIT_TOKENS}, round=rules, budget={"rounds": rounds}))
    machines = Machines(scale=RealScale(manifest, real.state.parameters / manifest.state.parameters))
    for number, node in enumerate(record["nodes"]):
        machines.steps[f"p{number}"] = STEP_SECONDS / node["speed"]
        machines.hosts[f"p{number}"] = {
            "upload": node["up"] * MBIT * PAYLOAD,
            "download": node["down"] * MBIT * PAYLOAD,
            "reachable": True,
        }
    server = Caps(SERVER_MBIT * MBIT, SERVER_MBIT * MBIT, SERVER_MBIT * MBIT)
    return World(manifest, machines, server, BATCH, real.round.inner_steps * STEP_SECONDS, latency=LATENCY)


def simulated_shares(record: Row, seed: int) -> dict[str, Row]:
    """Like :func:`.real_ledger.real_shares`, between the same outer steps of the simulated run."""
    first, last = (commit["outer_step"] for commit in window(record))
    fragments = Manifest.from_toml(record["manifest"]).round.fragments
    # The last rounds of a run are unlike the others, so they must lie beyond those that are counted.
    world = world_of(record, last // fragments + 2 * DRAINING + 1)
    trial = ScenarioTrial(parse(["--scenario", "150m"]), seed, world)  # The scenario only selects a run without faults.
    trial.run()
    swarm = trial.swarm
    bodies = [commit.body for commit in swarm.chain(swarm.best_head().id) if commit.body.chunks]
    times = [swarm.sealed_at[hash_of(body.roster)] for body in bodies if first <= body.outer_step <= last]
    looks = [look for look in trial.ledger.looks if min(times) <= look.at < max(times)]
    speeds = {name: 1 / seconds for name, seconds in world.machines.steps.items()}

    def shares_of(names: list[str]) -> Row:
        own = [look for look in looks if look.name in names]
        waited = sum(speeds[look.name] for look in own if look.unit is None)
        return shares(own, speeds) | {"waited": waited / sum(speeds[look.name] for look in own)}

    found = {node["name"]: shares_of([name]) for node, name in zip(record["nodes"], speeds, strict=True)}
    return found | {"all": shares_of(list(speeds))}
