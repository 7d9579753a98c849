"""Tunes simulated runs that were planned wrongly: ``python -m bench.volunteers.simulated_tuning [CASE...]``.

Each case is a run of 150M parameters at its real scale, which is planned for twelve mixed cards with 20 Mbit/s up.
The run is measured after some rounds, as ``atoll run tune`` does. It then starts again with the proposed settings. The
shares are those of the simulator's ledger, and cover the compute of all present nodes.

The exit code is 1 if the predicted speed of a tuned run is off by more than 15 %.
"""

import argparse
import asyncio
import sys
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import msgspec
from tests.churn.manifests import shrunk
from tests.churn.options import parse
from tests.churn.scenarios import MBIT, PRETRAINING, TWELVE, Scenario, World, _plan, with_slow_third, world_of
from tests.churn.trial import ScenarioTrial
from tests.simulated.real_scale import RealScale
from tests.simulated.support.surveyed import ledger_shares, serving_reports, snapshot_of

from atoll.node.lookup.survey import Survey
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.steering.changes import revise, with_same_budget
from atoll.organiser.tuning import report
from atoll.organiser.tuning.tuning import Tuning, tune
from atoll.protocol.base.rates import Caps
from atoll.protocol.rules.manifest import Manifest

from ..support.common import Row, table
from ..support.options import at_least

TOLERANCE = 0.15
DRAINING = 2
"""The rounds after the measured ones, in which their work may still be merged."""
QUARTER = tuple(replace(card, up=card.up / 4, down=card.down / 4) for card in TWELVE)
BEHIND_NAT = tuple(replace(card, is_open=False) for card in TWELVE)
CASES = {
    "as-planned": (TWELVE, 100),
    "quarter-links": (QUARTER, 100),
    "slow-third": (with_slow_third(TWELVE), 100),
    "crowd": (4 * TWELVE, 100),
    "crowd-fast-server": (4 * TWELVE, 400),
    "full-relay": (BEHIND_NAT, 25),
}
"""The volunteers who come, and the Mbit/s of the server, which was planned with 100."""
COLUMNS = [
    ("case", "case", "s"),
    ("bar", "merged: bar", ".1%"),
    ("before", "ledger", ".1%"),
    ("gap", "widest gap", ".1%"),
    ("predicted", "tuned: predicted", ".1%"),
    ("after", "ledger", ".1%"),
    ("error", "error of the speed", "+.1%"),
    ("again", "tuning again", "s"),
]


def planned_world(case: str, settings: tuple[str, ...]) -> World:
    """Return a case with the whole budget of its plan, because the advice depends on the rounds that are left."""
    cards, mbit = CASES[case]
    rounds = _plan(tuple(PRETRAINING.items()), TWELVE, settings).found.rounds
    world = world_of(Scenario(case, PRETRAINING, TWELVE, cards), rounds, settings)
    return replace(world, server=Caps(mbit * MBIT, mbit * MBIT, mbit * MBIT, is_helper=True))


def real_parameters(world: World) -> int:
    assert world.machines.scale is not None
    return round(world.manifest.state.parameters * world.machines.scale.factor)


def with_manifest(world: World, manifest: Manifest) -> World:
    small = shrunk(manifest)
    scale = RealScale(small, real_parameters(world) / small.state.parameters)
    return replace(world, manifest=small, machines=replace(world.machines, scale=scale))


def play(world: World, rounds: int, seed: int) -> tuple[Survey, dict[str, float]]:
    """Return the survey of a run after so many rounds, and the ledger's shares for the same time."""
    trial = ScenarioTrial(parse(["--scenario", "150m"]), seed, world)  # The scenario only selects a run without faults.
    swarm, fragments = trial.swarm, world.manifest.round.fragments

    async def reach(count: int) -> None:
        while swarm.best.height <= count * fragments:  # noqa: ASYNC110
            await asyncio.sleep(1.0)

    async def main() -> Any:
        await reach(rounds)
        snapshot = await snapshot_of(swarm)
        await reach(rounds + DRAINING)
        return snapshot

    async def inline(function: Any, *arguments: Any) -> Any:
        return function(*arguments)  # The virtual clock would run ahead of a real thread.

    with (
        serving_reports(),
        trial.machines.scale.applied(),
        patch.object(asyncio, "to_thread", inline),
        patch("atoll.node.lookup.run_client.print_warning"),  # These peers tell of no phases.
    ):
        trial.open_ledger()
        survey = swarm.network.run(main()).survey
    trial.ledger.close()
    window = survey.testimony.window
    since, until = (swarm.committed_at[bytes.fromhex(row.id)] for row in (window.start, window.commits[-1]))
    return survey, ledger_shares(trial.ledger, world.machines.steps, since, until)


def for_any_codec(manifest: Manifest) -> Manifest:
    """Return a simulated run's manifest with chunks that suit every codec, as those of a real run do."""
    state = shrunk(revise(manifest.replace(state={"chunk": 4096}), {"codec.name": "sparse"})).state
    return manifest.replace(state=state.model_dump())


def tune_at_real_scale(survey: Survey, world: World, recent: list[Manifest]) -> Tuning:
    """Tune a run whose peers know only the small model, and so state rates that are as much smaller."""
    parameters = real_parameters(world)
    factor = parameters / world.manifest.state.parameters
    volunteers = [
        msgspec.structs.replace(one, upload=factor * one.upload, download=factor * one.download)
        for one in survey.volunteers
    ]
    manifest = for_any_codec(survey.manifest)
    real = replace(
        survey, manifest=manifest, volunteers=volunteers, relay=factor * survey.relay, helper=factor * survey.helper
    )
    shape = ModelShape.from_parameters(parameters, context=int(manifest.model["context"]))
    with patch.object(ModelShape, "from_parameters", lambda *_, **__: shape):
        return tune(real, recent, lambda: 10**12)


def measure(case: str, options: argparse.Namespace) -> Row:
    world = planned_world(case, tuple(options.set))
    survey, before = play(world, options.rounds, options.seed)
    tuning = tune_at_real_scale(survey, world, [])
    print(f"== {case}", *report.describe_measurement(tuning), *report.describe_advice(tuning), sep="\n", flush=True)
    row = {"case": case, "bar": survey.use.shares["merged"], "before": before["merged"]}
    row["gap"] = max(abs(share - before[kind]) for kind, share in survey.use.shares.items())
    if not tuning.values:
        return row
    current = tuning.forecaster.manifest
    revised = revise(current, tuning.values)
    if "budget.rounds" not in tuning.values:
        revised = with_same_budget(current, revised, 0)
    world = with_manifest(world, revised)
    survey, after = play(world, options.rounds, options.seed)
    again = tune_at_real_scale(survey, world, [current])
    print("-- afterwards", *report.describe_measurement(again), *report.describe_advice(again), sep="\n", flush=True)
    return row | {
        "predicted": tuning.best.merged_share,
        "after": after["merged"],
        "error": tuning.best.speed / survey.use.merged_speed - 1,
        "again": " ".join(f"{key}={value}" for key, value in again.values.items()) or "nothing",
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.volunteers.simulated_tuning", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"any of {', '.join(CASES)}; by default all")
    parser.add_argument("--rounds", type=at_least(5), default=8, help="the rounds before each measurement")
    parser.add_argument("--seed", type=at_least(0), default=0)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="such as codec.name=int4")
    options = parser.parse_args()
    if unknown := [case for case in options.cases if case not in CASES]:
        parser.error(f"there is no case {unknown[0]}; the cases are {', '.join(CASES)}")
    rows = [measure(case, options) for case in options.cases or CASES]
    print(table(rows, COLUMNS))
    return int(any(abs(row.get("error", 0.0)) > TOLERANCE for row in rows))


if __name__ == "__main__":
    sys.exit(main())
