"""A plan states its server's traffic for the whole run."""

from dataclasses import replace

import pytest

from atoll.organiser.data.traffic import DataCost
from atoll.organiser.planning.planner import PlanRequest, make_plan, plan_for_host
from atoll.organiser.planning.traffic_budget import MONTH
from atoll.protocol.base.rates import LINE_BYTES
from atoll.protocol.base.units import human_bytes

from .surveys import monthly_traffic


def plan(**options):
    usual = {"preset": "150m", "nodes": 8, "tokens": 4 * 10**11, "codec": "int8", "inner_steps": 100}
    return plan_for_host(PlanRequest.read(usual | options))


@pytest.mark.parametrize("fragments", [1, 4])
def test_the_helper_sends_each_node_every_average_and_a_relay_carries_more(fragments):
    helped = plan(fragments=fragments)
    averages = LINE_BYTES * 8 * helped.found.rounds * helped.found.job.shape.trained
    assert averages < helped.traffic.inbound < helped.traffic.outbound.total < 1.25 * averages
    relayed = plan(fragments=fragments, settings=["round.helpers=false"]).traffic.outbound
    assert relayed.helper == 0
    assert relayed.relay > 1.75 * averages


def test_only_large_traffic_gets_advice_and_its_figures_hold():
    text = "\n".join(plan().lines())
    assert f"{human_bytes(plan(codec='int2').traffic.outbound.total)} with --codec int2" in text
    assert f"{human_bytes(plan(inner_steps=200).traffic.outbound.total)} with --inner-steps 200" in text
    (line,) = (line for line in plan(tokens=3 * 10**9).lines() if "server traffic" in line)
    assert line.endswith("for the whole run")


@pytest.mark.parametrize("options", [{}, {"settings": ["round.helpers=false"]}, {"stages": 2}])
def test_a_full_server_sends_what_its_rate_allows(options):
    planned = plan(relay_rate="1Mbit", **options)
    sent = planned.traffic.outbound
    assert 0.6 < (sent.helper + sent.relay) / (planned.found.finish * 1e6 / 8) <= 1


def test_evenings_spread_the_traffic_and_each_return_costs_a_state():
    always = plan(mfu=0.35).traffic
    evenings = plan(mfu=0.35, expected_hours="18-24").traffic
    assert evenings.outbound.helper == always.outbound.helper
    assert evenings.monthly < always.monthly / 2
    assert evenings.outbound.joins == pytest.approx(always.outbound.joins * always.found.finish / (6 * 3600))
    assert plan(mfu=0.35, mtbf="6h", downtime="1h").traffic.outbound.joins > 10 * always.outbound.joins


@pytest.mark.parametrize(("data", "size"), [("corpus", 4e11), ("hf://owner/name", 0), ("private", 0)])
def test_only_the_organisers_own_data_comes_from_the_server(data, size):
    traffic = replace(plan().traffic, draft=PlanRequest.read({"data": [data]}).draft)
    assert traffic.to_json()["parts"]["files"] == size


def test_a_plan_without_a_server_has_no_traffic():
    assert make_plan(PlanRequest.read({"parameters": 10**8})).traffic is None


def test_nodes_without_a_helper_also_send_each_average_to_the_archive():
    direct = plan(open_ports=True, fragments=1, settings=["round.helpers=false"])
    each = direct.found.round
    on_the_line = direct.run_traffic.volunteer.rounds / direct.found.actual_rounds
    assert on_the_line == pytest.approx(LINE_BYTES * (each.sent[0] + each.received[0] + each.average / 8))


def test_a_volunteers_month_has_each_round_both_ways_and_the_data():
    found = plan().found
    month = monthly_traffic(found)
    updates = LINE_BYTES * 2 * found.job.shape.trained * MONTH / found.cycle
    assert updates < month.volunteer < 1.15 * updates
    assert month.server == pytest.approx(8 * month.volunteer / 2, rel=0.1)
    reading = monthly_traffic(
        replace(found, job=replace(found.job, data=DataCost(size=10**15, bytes_per_token=4, epoch_tokens=10**15 / 4)))
    )
    assert reading.volunteer - month.volunteer == pytest.approx(4 * found.tokens_per_second * MONTH / 8)
