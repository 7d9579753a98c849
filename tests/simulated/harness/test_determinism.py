"""For every kind of run, one seed gives a byte-identical trace, even in another process with another hash seed."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

RUN = """
import asyncio, json, sys
from tests import churn
from tests.simulated.faults import Chaos
from tests.simulated.swarm import Swarm, manifest

junk = [object() for _ in range(hash("anything") % 5000)]  # other addresses each time
told = {}
for name, arguments in json.loads(sys.argv[1]).items():
    args = churn.parse(arguments)
    result = churn.simulate(args, args.seed)
    told[name] = [result.trace, result.commits, sorted(result.faults), result.settings, result.violations]

rules = {"by": "tokens", "every": 3200, "grace": 0.0, "average": "radial", "stale": "discount"}
swarm = Swarm(manifest(budget={"rounds": 5}, round=rules), seed=4)
for i in range(4):
    swarm.add(f"p{i}")
chaos = Chaos(swarm, 4, every=5.0)

async def main():
    await asyncio.sleep(30)

swarm.network.run(main())
kinds = [strike.kind for strike in chaos.log]
told["tokens"] = [swarm.network.trace.hexdigest(), len(swarm.commits), kinds, {}, swarm.violations]
print(json.dumps(told))
"""
SHORT = ["--unplanned", "--peers", "4..5", "--inner-steps", "8", "--step-time", "0.5", "--vary"]
RUNS = {
    "several rounds in flight": [*SHORT, "--rounds", "4", "--overlap", "8", "--fragments", "4", "--seed", "52"],
    "factors": [*SHORT, "--rounds", "5", "--seed", "27"],
    "transfers": [
        "--unplanned", "--peers", "5", "--inner-steps", "10", "--rounds", "6",
        "--params", "16384", "--averaging", "30",
        "--faults", "lost-disk,split,one-way,hang", "--every", "5", "--back", "5", "--seed", "1",
    ],
    "new run": ["--peers", "3", "--planned", "2", "--rounds", "2", "--step-time", "0.5", "--every", "4"],
}  # fmt: skip


@pytest.mark.long
def test_one_seed_gives_one_trace_whatever_the_hash_seed() -> None:
    root = Path(__file__).resolve().parents[3]
    running = []
    for hash_seed in ("1", "2"):
        env = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": f"{root}{os.pathsep}{root / 'src'}"}
        command = [sys.executable, "-c", RUN, json.dumps(RUNS)]
        running.append(subprocess.Popen(command, env=env, cwd=root, stdout=subprocess.PIPE, text=True))
    first, second = (json.loads(process.communicate(timeout=300)[0]) for process in running)
    assert [process.returncode for process in running] == [0, 0]
    for name, told in first.items():
        print(name, told)
        assert told == second[name], name
        trace, commits, faults, _, violations = told
        assert len(trace) == 64
        assert commits > 3
        assert faults
        assert violations == []
    # They are of the kinds that they are here for.
    flights, factors, transfers, new = (first[name][3] for name in RUNS)
    assert flights["codec"] == "sparse"
    assert flights["hidden"]
    assert flights["overlap"] * flights["fragments"] > flights["inner_steps"]
    assert factors["codec"] == "lowrank"
    assert factors["hidden"]
    assert new["relay"]
    assert transfers["sizes"]["share"] == 0.3
    assert {"lost-disk", "split"} <= set(first["transfers"][2])
