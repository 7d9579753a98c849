"""Measures the rounds of real nodes on home links, with some open ports and with a helper: ``python -m bench.homes``.

It needs root. Each node has its own network namespace, and an uplink with a fifth of its downlink's rate. Those without
an open port are behind routers, of which every second one prevents hole punching. The run has the defaults of a new
one, but so few inner steps that this machine's cores are idle during a round. A round's time is the median over the
nodes, from the seal to the commit.

``--bytes`` counts the bytes of a round at the interfaces instead, with all packet headers, and fails if the plan is
more than 15 % off. As in ``atoll host``, the relay's server is the helper, unless every node has an open port. No
router allows hole punching, which is what a plan assumes. The links must be slower than the cores, because a helper
that is late loses its share to the relay, which costs more bytes.
"""

import argparse
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
from tests.real.harness import Place, Process, disagreements, place
from tests.real.namespaces import Internet

from atoll.organiser.drafts.new_draft import write_draft
from atoll.organiser.drafts.signing import sign_draft
from atoll.organiser.planning.machines import FIELDS, make_machine
from atoll.organiser.planning.planner import Plan, PlanRequest, make_plan

from .support.common import Failed, end_on_sigterm
from .support.network import Unavailable
from .support.options import above_zero, at_least

DOWNLINK, HELPER, SERVER = 5, 20, 100.0
"""A downlink and the helper's link as multiples of an uplink, and the Mbit/s of the relay."""
SETTLING, EARNING = 3, 8
"""The rounds in which the nodes measure their links, and those in which the helper earns its share."""
PATIENCE = 900.0
TOLERANCE = 0.15
"""The share by which the counted bytes may differ from the planned ones."""


def plan_of(options: argparse.Namespace, ports: int, helper: float = 0.0, relayed: float = 0.75) -> Plan:
    link = {"gpu": "cpu", "up": f"{options.mbit}Mbit", "down": f"{DOWNLINK * options.mbit}Mbit"}
    counts = {False: ports, True: options.nodes - ports}
    machines = [
        make_machine(link | {"count": count, "nat": nat}, {key: key for key in FIELDS})
        for nat, count in counts.items()
        if count
    ]
    values: dict[str, Any] = {"preset": options.preset, "machines": machines, "tokens": 10**8, "rtt": "0s"}
    values |= {"batch": 1, "inner_steps": 2, "fragments": 1, "overlap": 0, "codec": options.codec}
    values |= {"settings": options.set, "admit": "open"}
    values["relayed"] = relayed if counts[True] else None
    return make_plan(PlanRequest.read(values | {"helper_rate": f"{helper}Mbit" if helper else None}))


class Homes:
    """A relay on host 0 and the nodes on the hosts from 2 on. Host 1 is for a helper."""

    def __init__(self, here: Place, internet: Internet, *relay_options: str) -> None:
        self._here, self._internet = here, internet
        relay = self.start(0, "bootstrap", "-m", str(here.folder / "run.toml"), "--relay", *relay_options)
        self.relay = relay
        self.address = relay.wait("its address", lambda: relay.out.read_text().strip())
        hosts = range(2, len(internet.names))
        self.nodes = [self.start(host, "node", self.address, "--device", "cpu", "--threads", "1") for host in hosts]
        self._seen = self.partial = self.round = 0

    def start(self, host: int, *words: str) -> Process:
        name, is_public = f"host{host}", self._internet.kinds[host] == "public"
        listen = ["--listen", f"{self._internet.addresses[host] if is_public else '0.0.0.0'}:31337"]
        arguments = [*words, *listen, "--state", str(self._here.folder / name)]
        return Process(self._here, name, arguments, network=self._internet.names[host])

    def rounds(self, count: int) -> list[float]:
        """Wait for the next commits of all nodes, and return the seconds of each. Count those that lack some work."""
        found: list[float] = []
        while len(found) < count:

            def commits() -> list[dict[str, Any]]:
                later = [[one for one in node.all("commit") if one["height"] > self._seen] for node in self.nodes]
                return [each[0] for each in later] if all(later) else []

            events = self.nodes[0].wait("a commit", commits, PATIENCE)
            self._seen = events[0]["height"]
            if events[0]["averaged"] and len(shares := events[0]["contributors"].values()) == len(self.nodes):
                self.partial += min(shares) < 1
                found.append(statistics.median(event["seconds"] for event in events))
        return found

    def catch_up(self) -> None:
        """Wait for a commit that the first node has not made yet, so that a count begins or ends between rounds."""
        first = self.nodes[0]
        first.next("commit", PATIENCE)
        event = first.all("commit")[-1]
        self._seen, self.round = event["height"], event["round"]

    def aborted(self) -> int:
        return len({event["roster"] for node in self.nodes for event in node.all("void") if event["roster"]})


def report(case: str, seconds: list[float], plan: Plan, aborted: int) -> float:
    measured, planned = statistics.median(seconds), plan.found.round.seconds
    print(
        f"{case}: {measured:.1f} s (longest {max(seconds):.1f} s), planned {planned:.1f} s "
        f"({planned / measured - 1:+.0%}), {aborted} aborted",
        flush=True,
    )
    return measured


def write_run(plan: Plan, folder: Path) -> None:
    write_draft(folder / "run.toml", plan.draft())
    sign_draft(folder / "run.toml", folder / "owner.key")


def internet_of(options: argparse.Namespace, kinds: list[str]) -> Internet:
    servers = [SERVER, HELPER * options.mbit]
    up, down = ([*servers, *[factor * options.mbit] * options.nodes] for factor in (1, DOWNLINK))
    return Internet(["public", "public", *kinds], down, up)


def measure(options: argparse.Namespace, ports: int, folder: Path) -> float:
    plan = plan_of(options, ports)
    write_run(plan, folder)
    kinds = ["public" if node < ports else ("cone", "symmetric")[node % 2] for node in range(options.nodes)]
    with internet_of(options, kinds) as internet, place(folder) as here:
        homes = Homes(here, internet)
        homes.rounds(SETTLING)
        homes.partial = 0
        alone = report(f"{ports} open ports", homes.rounds(options.rounds), plan, homes.aborted())
        print(f"  {homes.partial} of {options.rounds} rounds lacked part of a contribution", flush=True)
        if ports == min(options.ports):
            helper = homes.start(1, "helper", homes.address)
            helper.wait_for("helped", PATIENCE)
            homes.rounds(EARNING)
            plan = plan_of(options, ports, HELPER * options.mbit)
            helped = report("  with a helper", homes.rounds(options.rounds), plan, homes.aborted())
            homes.nodes[0].next("seal", PATIENCE)
            helper.signal(signal.SIGKILL)
            after = ", ".join(f"{seconds:.1f} s" for seconds in homes.rounds(3))
            print(f"  that is {helped / alone:.2f} of the time; after it is killed: {after}, {homes.aborted()} aborted")
        if found := disagreements(homes.nodes):
            raise Failed(found[0])
    return alone


def count_bytes(options: argparse.Namespace, ports: int, folder: Path) -> float:
    """Print the counted and the planned bytes of a round, and return the largest relative difference."""
    is_helped = ports < options.nodes
    plan = plan_of(options, ports, SERVER if is_helped else 0.0, relayed=1.0)
    write_run(plan, folder)
    kinds = ["public" if node < ports else "symmetric" for node in range(options.nodes)]
    with internet_of(options, kinds) as internet, place(folder) as here:
        internet.send_whole_packets()
        homes = Homes(here, internet, "--archive", "--helper" if is_helped else "--no-helper")
        homes.relay.wait_for("commit", PATIENCE, averaged=True)  # Its archive first fetches the initial weights.
        homes.catch_up()
        homes.rounds(SETTLING)
        homes.catch_up()
        first, began = homes.round, time.monotonic()
        before = np.array([internet.sent(), internet.received()])
        homes.rounds(options.rounds)
        homes.catch_up()
        rounds = homes.round - first
        sent, received = (np.array([internet.sent(), internet.received()]) - before) / rounds
        seconds = (time.monotonic() - began) / rounds
        print(f"{ports} open ports: {rounds} rounds of {seconds:.1f} s, {homes.aborted()} aborted")
        if is_helped:
            commits = homes.nodes[0].all("commit")[-rounds:]
            share = statistics.fmean(sum(commit.get("helpers", {}).values()) for commit in commits)
            print(f"  the helper averages {share:.0%}, planned {plan.found.round.helped:.0%}")

    traffic = plan.run_traffic
    assert traffic is not None
    rows = {}
    for kind, machine in enumerate(plan.found.job.machines):
        hosts = slice(2 + ports, None) if machine.is_behind_nat else slice(2, 2 + ports)
        name = "a node behind NAT" if machine.is_behind_nat else "a node with an open port"
        rows[f"{name}, up and down"] = (sent + received)[hosts], traffic.of_node(kind).rounds
    if is_helped:
        rows["the server, out"] = sent[:1], traffic.outbound.helper + traffic.outbound.relay
    rows["the server, in"] = received[:1], traffic.inbound
    errors = []
    for name, (counted, whole_run) in rows.items():
        planned = whole_run / plan.found.actual_rounds
        errors.append(counted.mean() / planned - 1)
        each = ", ".join(f"{size / 1e3:,.0f}" for size in counted)
        print(f"  {name}: {each} kB a round, planned {planned / 1e3:,.0f} kB ({errors[-1]:+.1%})", flush=True)
    return float(max(map(abs, errors)))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.homes", description=__doc__)
    parser.add_argument("--nodes", type=at_least(3), default=8)
    parser.add_argument("--ports", type=at_least(0), nargs="+", default=[8, 2, 1, 0], help="the numbers of open ports")
    parser.add_argument("--mbit", type=above_zero, default=2.0, help="the rate of an uplink")
    parser.add_argument("--preset", default="tiny")
    parser.add_argument("--rounds", type=at_least(1), default=4, help="the rounds for each figure")
    parser.add_argument("--codec", default="int8")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a field of the manifest")
    parser.add_argument("--bytes", action="store_true", help="count the bytes of a round instead of its time")
    options = parser.parse_args()
    if max(options.ports) > options.nodes:
        parser.error("--ports cannot exceed --nodes")
    end_on_sigterm()
    try:
        figures = {}
        for ports in options.ports:
            with tempfile.TemporaryDirectory(prefix="atoll-homes-") as folder:
                figures[ports] = (count_bytes if options.bytes else measure)(options, ports, Path(folder))
    except (Unavailable, Failed) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    if options.bytes:
        print(f"the largest difference is {max(figures.values()):.1%}, and the target at most {TOLERANCE:.0%}")
        return int(max(figures.values()) > TOLERANCE)
    print(f"the slowest case takes {max(figures.values()) / figures[max(figures)]:.2f} times as long as the most open")
    return 0


if __name__ == "__main__":
    sys.exit(main())
