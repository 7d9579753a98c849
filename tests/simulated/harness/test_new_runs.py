"""The harness runs what ``atoll host`` plans on realistic swarms, and notices a run that does not train."""

import asyncio
import subprocess
import sys

import pytest

from atoll.protocol.rules.manifest import Manifest

from ...churn import homes, parse, simulate
from ...churn.manifests import host_options, manifest_of
from ...churn.settings import draw
from ...churn.trial import prepare
from ..liars import Dishonest
from ..steered import _Judge


@pytest.mark.slow
def test_the_manifest_is_that_of_atoll_host_apart_from_the_initial_weights(tmp_path):
    args = parse(["--planned", "8", "--tickets", "--bandwidth", "20000"])
    settings = draw(args, 0)
    options, simulated = host_options(args, settings), manifest_of(args, settings, 0)
    words = [f"--set={word}" for word in options.pop("settings")] + [f"--data={options.pop('data')[0]}"]
    words += [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
    words += ["--state", str(tmp_path / "host"), "--public-name", "127.0.0.1", "--skip-check", "--service", "systemd"]
    words.append("--no-auto-tune")  # The simulated swarm has no server that could tune it.
    subprocess.run([sys.executable, "-m", "atoll", "host", *words], check=True, cwd=tmp_path, timeout=200)
    (path,) = (tmp_path / "host").glob("*.toml")
    hosted = Manifest.load(path)
    assert hosted.replace(state={"theta0": simulated.state.theta0}).written() == simulated.written()
    assert hosted.round.robust
    assert (hosted.round.nodes, hosted.round.quorum) == (8, 3)


@pytest.mark.long
def test_default_swarms_look_like_real_ones():
    args, crowds = parse(["--peers", "8"]), []
    for seed in range(20):
        trial = prepare(args, seed)
        hosts, steps = trial.swarm.hosts.values(), trial.swarm.steps.values()
        assert sum(host.reachable for host in hosts) <= 2
        assert all(host.download == 5 * host.upload < float("inf") for host in hosts)
        assert max(steps) / min(steps) == pytest.approx(10)
        assert trial.swarm.network.relay is not None
        crowds.append(8 / trial.settings["planned"])
        trial.swarm.network.run(asyncio.sleep(0.1))
    assert homes.FEWEST <= min(crowds) < 0.5
    assert 2 < max(crowds) <= homes.MOST


@pytest.mark.slow
@pytest.mark.parametrize("is_empty", [False, True])
def test_a_steered_run_must_train_too(is_empty, monkeypatch):
    class EmptyJudge(Dishonest, _Judge):
        def __init__(self, run, **conditions):
            super().__init__(run, conduct={"p3": "empty"}, hides_rate=True, **conditions)

    if is_empty:
        monkeypatch.setattr("tests.simulated.steered._Judge", EmptyJudge)
    options = "--changes 1 --peers 4 --planned 4 --open 1 --bandwidth 2e6 --speeds 1 --step-time 0.5 --faults="
    result = simulate(parse([*options.split(), "--latency=0.2"]), 3)
    assert any("does not train" in violation for violation in result.violations) == is_empty, result.violations
    assert is_empty or result.violations == result.remarks == []


@pytest.mark.long
@pytest.mark.parametrize(("seed", "options"), [(920002, "huge"), (920050, "copy --open 1 --max-group 3")])
def test_a_liar_with_fragments_or_with_the_newest_head_does_not_confuse_the_checks(seed, options):
    line = "--peers 5..6 --rounds 12 --step-time 0.5 --vary --faults all,hang,lost-disk,full-disk --dishonest "
    assert simulate(parse((line + options).split()), seed).violations == []
