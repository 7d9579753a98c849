"""Small swarms behind a relay, whose rounds take as long as their links need."""

import asyncio
import statistics

from atoll.protocol.base.rates import Caps
from atoll.protocol.wire.identity import Ed25519Signer
from tests.sim.relay import SimRelay

from ..liars import Dishonest
from ..server import Server
from ..swarm import manifest

UPLINK, PARAMETERS, CHUNKS = 1e5, 1 << 16, 32
"""With float32, a contribution takes 2.6 s."""
SERVER = Ed25519Signer.from_seed(bytes(32)).peer_id
"""A relay needs a real id, because addresses contain it."""
NEW_RUN = {"robust": True, "allowance": 1, "pace": "majority", "helpers": True}


def homes(
    peers=6,
    ports=0,
    *,
    relay=50.0,
    punches=0.0,
    helps=False,
    conduct=None,
    rules=None,
    slow=0,
    **sections,
):
    """Return a swarm whose last peers have the open ports, and whose first ``slow`` have a tenth of the upload.

    ``relay`` is the server's rate in uplinks.
    """
    rules = {**NEW_RUN, "quorum": peers // 2 + 1, "inner_steps": 10, **(rules or {})}
    sections = {"codec": {"name": "float32"}, "state": {"chunk": PARAMETERS // CHUNKS}, **sections}
    run = manifest(parameters=PARAMETERS, round=rules, **{"budget": {"rounds": 1000}, **sections})
    names = [f"p{number}" for number in range(peers)]
    caps = {name: Caps(UPLINK / 10 if number < slow else UPLINK, 5 * UPLINK) for number, name in enumerate(names)}
    swarm = Dishonest(run, conduct=conduct or {}, caps=caps, steps=dict.fromkeys(names, 0.5), window=1 << 14, log=False)
    swarm.told = []
    swarm.hooks.append(lambda name, event, fields: swarm.told.append((name, event, fields)))
    host = swarm.network.host("bootstrap", peer_id=SERVER, upload=relay * UPLINK, download=relay * UPLINK)
    swarm.network.relay = SimRelay(host, relay * UPLINK, punches=punches)
    swarm.server = Server(swarm, host, Caps(relay=relay * UPLINK, is_helper=helps))
    for number, name in enumerate(names):
        swarm.add(name, upload=caps[name].upload, download=5 * UPLINK, reachable=number >= peers - ports)
    return swarm


def add_helper(swarm, rate, *, states=0.0):
    """Start a stranger's helper whose link has ``rate`` uplinks."""
    host = swarm.network.host("helper", upload=rate * UPLINK, download=rate * UPLINK)
    return Server(swarm, host, Caps(relay=states * UPLINK, is_helper=True))


def told(swarm, event):
    return [fields for _, kind, fields in swarm.told if kind == event]


def rounds(swarm, count, then=lambda: None):
    """Run so many outer steps, and return the median seconds of each. ``then`` is called after the first."""

    async def reach(outer_step):
        while swarm.best.outer_step < outer_step:
            assert swarm.network.loop.time() < 60 * count, told(swarm, "void")
            await asyncio.sleep(0.2)
        await asyncio.sleep(1)

    async def main():
        await reach(1)
        then()
        await reach(count)

    swarm.network.run(main())
    assert swarm.violations == []
    commits = [fields for fields in told(swarm, "commit") if fields["averaged"] and fields["took_part"]]
    steps = range(1, count + 1)
    return [statistics.median(one["seconds"] for one in commits if one["outer_step"] == step) for step in steps]
