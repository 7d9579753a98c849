"""A server remembers its traffic budgets, and lets its helper follow the nodes' connections."""

import asyncio
import json

import pytest

from atoll.bootstrap.hosting.tuning import adviser
from atoll.bootstrap.hosting.tuning.tuner import INTERVAL, Tuner
from atoll.bootstrap.monitor.server_traffic import ServerLimits, read_limits, write_limits
from atoll.protocol.rules.phases import Phase
from tests.simulated.swarm import manifest

DEMO = ["--preset", "demo", "--gpu", "cpu", "--skip-check", "--data", "private"]


@pytest.mark.slow
def test_a_new_run_gets_the_default_budget_and_a_restart_can_change_both(host):
    first = host(*DEMO).server
    assert (first.traffic_words, first.limits) == (["--volunteer-traffic=600GB"], ServerLimits(0, 1.0))
    host("--server-traffic", "2TB", "--volunteer-traffic", "none")
    resumed = host().server
    assert resumed.traffic_words == ["--volunteer-traffic=none", "--server-traffic=2TB"]
    assert resumed.limits == ServerLimits(2 * 10**12, 1.0)
    assert host("--helper").server.limits.helper_share is None
    assert "--server-traffic" in host("--server-traffic", "lots").errors[0]


def test_a_few_homes_do_not_put_their_budget_on_a_faster_majority(host, tmp_path):
    machines = tmp_path / "machines.toml"
    machines.write_text('[[machine]]\ncount = 1\nup = "20Mbit"\n[[machine]]\ncount = 3\nup = "1Gbit"\n')
    assert host(*DEMO, "--machines", str(machines)).server.traffic_words == []


def test_a_run_from_elsewhere_keeps_its_settings(host, signed):
    server = host(*signed, "--skip-check").server
    assert (server.traffic_words, server.limits) == ([], ServerLimits())


def test_the_helpers_share_rises_at_once_falls_rarely_and_stays_where_it_is_not_the_servers(tmp_path):
    def look(**advice):
        advice |= {"gain": 0.0, "summary": "", "server": None}
        asyncio.run(adviser._act_on(json.dumps({"measured": {"phase": 0}, "advice": advice}).encode(), tuner))
        return read_limits(tmp_path).helper_share

    now, said, phase = 0.0, [], Phase.first_of(manifest())
    tuner = Tuner(tmp_path, "server", lambda: phase, None, said.append, clock=lambda: now)
    assert look(helper_share=0.0) is None
    write_limits(tmp_path, ServerLimits(budget=5, helper_share=1.0))
    assert [look(helper_share=share) for share in (0.0, None, 0.5, 0.0)] == [0.0, 0.0, 0.5, 0.5]
    now += INTERVAL
    assert look(helper_share=0.0) == 0
    assert read_limits(tmp_path).budget == 5
    look(traffic_excess="It is too much.")
    look(traffic_excess="It is too much.")
    assert len(said) == 4
    assert said[-1].startswith("It is too much.")
