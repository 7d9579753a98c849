"""Measures the rounds of real nodes on home links, with some open ports and with a helper: ``python -m bench.homes``.

It needs root. Each node has its own network namespace, and an uplink with a fifth of its downlink's rate. Those without
an open port are behind routers, of which every second one prevents hole punching. The run has the defaults of a new
one, but so few inner steps that this machine's cores are idle during a round. A round's time is the median over the
nodes, from the seal to the commit.
"""

from __future__ import annotations

import argparse
import signal
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

from tests.real.harness import Place, Process, disagreements, place
from tests.real.namespaces import Internet

from atoll.node.organiser.drafts.new_draft import write_draft
from atoll.node.organiser.drafts.signing import sign_draft
from atoll.node.planning.machines import FIELDS, make_machine
from atoll.node.planning.planner import Plan, PlanOptions, make_plan

from .support.common import Failed, end_on_sigterm
from .support.network import Unavailable
from .support.options import above_zero, at_least

DOWNLINK, HELPER, SERVER = 5, 20, 100.0
"""A downlink and the helper's link as multiples of an uplink, and the Mbit/s of the relay."""
SETTLING, EARNING = 3, 8
"""The rounds in which the nodes measure their links, and those in which the helper earns its share."""
PATIENCE = 900.0


def plan_of(options: argparse.Namespace, ports: int, helper: float = 0.0) -> Plan:
    link = {"gpu": "cpu", "up": f"{options.mbit}Mbit", "down": f"{DOWNLINK * options.mbit}Mbit"}
    counts = {False: ports, True: options.nodes - ports}
    machines = [
        make_machine(link | {"count": count, "nat": nat}, {key: key for key in FIELDS})
        for nat, count in counts.items()
        if count
    ]
    values: dict[str, Any] = {"preset": options.preset, "machines": machines, "tokens": 10**8, "rtt": "0s"}
    values |= {"batch": 1, "inner_steps": 2, "fragments": 1, "overlap": 0, "codec": "int8"}
    values["relayed"] = 0.75 if counts[True] else None
    return make_plan(PlanOptions.read(values | {"helper_rate": f"{helper}Mbit" if helper else None}))


class Homes:
    """A relay on host 0 and the nodes on the hosts from 2 on. Host 1 is for a helper."""

    def __init__(self, here: Place, internet: Internet) -> None:
        self._here, self._internet = here, internet
        relay = self.start(0, "bootstrap", "-m", str(here.folder / "run.toml"), "--relay")
        self.address = relay.wait("its address", lambda: relay.out.read_text().strip())
        hosts = range(2, len(internet.names))
        self.nodes = [self.start(host, "node", self.address, "--device", "cpu", "--threads", "1") for host in hosts]
        self._seen = self.partial = 0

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


def measure(options: argparse.Namespace, ports: int, folder: Path) -> float:
    plan = plan_of(options, ports)
    write_draft(folder / "run.toml", plan.draft_options())
    sign_draft(folder / "run.toml", folder / "owner.key")
    kinds = ["public" if node < ports else ("cone", "symmetric")[node % 2] for node in range(options.nodes)]
    servers = [SERVER, HELPER * options.mbit]
    up, down = ([*servers, *[factor * options.mbit] * options.nodes] for factor in (1, DOWNLINK))
    with Internet(["public", "public", *kinds], down, up) as internet, place(folder) as here:
        homes = Homes(here, internet)
        homes.rounds(SETTLING)
        homes.partial = 0
        alone = report(f"{ports} open ports", homes.rounds(options.rounds), plan, homes.aborted())
        print(f"  {homes.partial} of {options.rounds} rounds lacked part of a contribution", flush=True)
        if ports == min(options.ports):
            helper = homes.start(1, "helper", homes.address)
            helper.wait_for("helped", PATIENCE)
            homes.rounds(EARNING)
            plan = plan_of(options, ports, servers[1])
            helped = report("  with a helper", homes.rounds(options.rounds), plan, homes.aborted())
            homes.nodes[0].next("seal", PATIENCE)
            helper.signal(signal.SIGKILL)
            after = ", ".join(f"{seconds:.1f} s" for seconds in homes.rounds(3))
            print(f"  that is {helped / alone:.2f} of the time; after it is killed: {after}, {homes.aborted()} aborted")
        if found := disagreements(homes.nodes):
            raise Failed(found[0])
    return alone


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.homes", description=__doc__)
    parser.add_argument("--nodes", type=at_least(3), default=8)
    parser.add_argument("--ports", type=at_least(0), nargs="+", default=[8, 2, 1, 0], help="the numbers of open ports")
    parser.add_argument("--mbit", type=above_zero, default=2.0, help="the rate of an uplink")
    parser.add_argument("--preset", default="tiny")
    parser.add_argument("--rounds", type=at_least(1), default=4, help="the rounds for each figure")
    options = parser.parse_args()
    if max(options.ports) > options.nodes:
        parser.error("--ports cannot exceed --nodes")
    end_on_sigterm()
    try:
        seconds = {}
        for ports in options.ports:
            with tempfile.TemporaryDirectory(prefix="atoll-homes-") as folder:
                seconds[ports] = measure(options, ports, Path(folder))
    except (Unavailable, Failed) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    print(f"the slowest case takes {max(seconds.values()) / seconds[max(seconds)]:.2f} times as long as the most open")
    return 0


if __name__ == "__main__":
    sys.exit(main())
