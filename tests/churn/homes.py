"""Draws a swarm of volunteers at home: their speeds, links and routers, and the relay that connects them."""

import math
import random
from dataclasses import dataclass, field

from atoll.protocol.base.rates import Caps
from atoll.protocol.wire.identity import Ed25519Signer
from tests.sim.relay import SimRelay

from ..simulated import sizes
from ..simulated.ideal import Volunteer
from ..simulated.real_scale import RealScale

DOWNLINK, RELAY = 5, 5
"""A downlink and the relay's rate as multiples of an uplink. ``atoll host`` assumes the same."""
SPEEDS = 10.0
"""How many times as fast the fastest peer is as the slowest."""
FEWEST, MOST = 0.25, 8.0
"""The peers that come, as a multiple of the planned number."""
PUNCHES = 0.0, 0.3, 0.7
"""The shares of the pairs behind NAT that can punch a hole, one of which a seed draws."""
HELPERS = 0, RELAY, RELAY, 20
"""The rates at which the server helps, as multiples of an uplink, one of which a seed draws."""
UPLINK = 2.5e6
"""The bytes per second of a usual uplink. The model stands for one that takes as long on it as the seed has drawn."""


@dataclass
class Machines:
    """The peers of a seed, by name."""

    steps: dict[str, float] = field(default_factory=dict)
    """The seconds of an inner step."""
    hosts: dict[str, dict] = field(default_factory=dict)
    """The arguments of ``SimNetwork.host``."""
    caps: dict[str, Caps] = field(default_factory=dict)
    """The caps that peers declare."""
    links: sizes.Sizes | None = None
    """The scaled-down links of a plain swarm, unless they are so fast that it does not matter."""
    scale: RealScale | None = None
    """What the model stands for, if the hosts have real rates."""

    def volunteers(self) -> dict[str, Volunteer]:
        """Return the machines as the ideal run has them."""
        factor = self.scale.factor if self.scale is not None else 1.0
        return {
            name: Volunteer(step, *(self.hosts[name].get(key, math.inf) / factor for key in ("upload", "download")))
            for name, step in self.steps.items()
        }


def draw_planned(peers, rng):
    """Return a planned number of peers for which ``peers`` is between :data:`FEWEST` and :data:`MOST` times as many."""
    planned = round(peers / FEWEST / (MOST / FEWEST) ** rng.random())
    return max(planned, math.ceil(peers / MOST), 2)


def draw_home(args, settings, seed):
    """Return the settings that describe the volunteers of a seed."""
    rng, peers = random.Random(f"home {seed}"), settings["peers"]
    planned, opened, punches = draw_planned(peers, rng), rng.randint(0, peers // 3), rng.choice(PUNCHES)
    share = rng.uniform(*args.averaging or (10, 30)) / 100
    # In an all-reduce, a member sends almost twice the model, at one byte per parameter.
    upload = 2 * args.params / (share * settings["inner_steps"] * settings["step_time"])
    return {
        "planned": args.planned or planned,
        "hidden": peers - (opened if args.open is None else min(args.open, peers)),
        "punches": punches if args.punches is None else args.punches,
        "uneven": args.speeds or SPEEDS,
        "bandwidth": round(upload) if math.isinf(args.bandwidth) else args.bandwidth,
        "helper": rng.choice(HELPERS) if args.helper is None else args.helper,
    }


def home_machines(settings, manifest, seed):
    """Return the volunteers of a seed, whose last ones have the open ports. Adds the real rates to ``settings``."""
    rng, peers = random.Random(f"machines {seed}"), settings["peers"]
    machines = Machines(scale=RealScale(manifest, max(UPLINK / settings["bandwidth"], 1.0)))
    upload = settings["upload"] = settings["bandwidth"] * machines.scale.factor
    settings["relay"] = RELAY * upload
    slow = rng.sample(range(peers), peers // 3) if settings.get("pace") else []
    for index, rank in enumerate(rng.sample(range(peers), peers)):
        name, place = f"p{index}", rank / (peers - 1) - 0.5 if peers > 1 else 0.0
        machines.steps[name] = settings["step_time"] * settings["uneven"] ** place
        own = upload / (sizes.FASTER * rng.uniform(*sizes.UNEQUAL)) if index in slow else upload
        machines.hosts[name] = {"upload": own, "download": DOWNLINK * own, "reachable": index >= settings["hidden"]}
        if index in slow and rng.random() < 0.5:
            machines.caps[name] = machines.scale.caps(Caps(own))
    return machines


def plain_machines(settings, links, seed, rng):
    """Return peers with symmetric links and no relay. ``rng`` draws their speeds."""
    machines = Machines(links=links)
    for index in range(settings["peers"]):
        name = f"p{index}"
        machines.steps[name] = settings["step_time"] * rng.uniform(1, settings["uneven"])
        host = machines.hosts[name] = {"reachable": index >= settings["hidden"]}
        if links is not None:
            host |= {"upload": links.bandwidths[index], "download": links.bandwidths[index]}
        if links is not None and "pace" in settings:
            host["upload"], is_declared = sizes.uplinks(seed, links)[index]
            machines.caps |= {name: Caps(host["upload"])} if is_declared else {}
    return machines


def server_caps(settings):
    """Return the real caps of the run's server."""
    rate = max(settings["helper"] * settings["upload"], settings["relay"])
    return Caps(rate, rate, settings["relay"], is_helper=settings["helper"] > 0)


def add_relay(network, settings):
    """Let the run's bootstrap peer relay. An open run gets one, which no fault strikes."""
    host = network.hosts.get("bootstrap") or network.host(
        "bootstrap", peer_id=Ed25519Signer.from_seed(b"relay".ljust(32)).peer_id
    )
    network.relay = SimRelay(host, settings["relay"], punches=settings["punches"])
