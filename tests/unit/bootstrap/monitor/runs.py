"""Generated runs for the tests and the benchmark of the monitor."""

import hashlib
import math
import random
import struct
from collections import defaultdict

import base58

from atoll.protocol.status.compute.volunteers import Volunteer
from atoll.protocol.status.compute.work import Work
from atoll.protocol.status.updates import CommitRow, LossRow, PeerRow, RoundRules, RunInfo, Update

RUN = RunInfo("ab" * 32, "reef", 1000, 50, 2, 870_000, "atoll node atoll:abab@/dns4/run.example.org/tcp/1/p2p/x")
RULES = RoundRules(fragments=1, max_group=16, has_seats=True, first_step=0)


def peer_id(number):
    return "12D3KooW" + base58.b58encode(hashlib.sha256(b"%d" % number).digest()).decode()


def peer(number, **changes):
    fields = {
        "peer": peer_id(number),
        "name": f"node-{number}",
        "state": "training",
        "reachable": True,
        "outer_step": 0,
        "weight": 0,
        "version": "0.2.0",
        "device": "CPU",
        "reason": "",
        "steps": 7,
        "loss": 2.5,
        "tokens_per_second": 1000.0,
        "is_finite": True,
        "volunteer": Volunteer(peer_id(number), "seated", speed=12.5),
    }
    return PeerRow(**fields | changes)


def commit(height, members=(0, 1), *, fork="", parent_fork=None, start=0.0):
    """Return a commit that takes one outer step of 10 s and averages 100 tokens of each member."""
    tokens = 100 * len(members) * height
    parent = f"{fork if parent_fork is None else parent_fork}{height - 1:064x}"
    credits = {peer_id(number): 100 for number in members}
    work = dict.fromkeys(credits, Work(100, 10, 1.0, 1.0, 4e6))
    return CommitRow(
        height,
        f"{fork}{height:064x}",
        parent,
        height,
        height,
        tokens,
        tokens,
        start + 10 * height,
        1.5,
        credits,
        work=work,
    )


def steps(first, last, peers, *, start=0.0):
    """Return an update with these outer steps, their noisy losses, and the peers, 16 of which are in each round."""
    rng, update = random.Random(first), Update(peers, [[]])
    for step in range(first, last + 1):
        members = rng.sample(range(len(peers)), min(16, len(peers)))
        update.chains[0].append(commit(step, members, start=start))
        loss = 1.5 + 4 / math.sqrt(step)
        update.losses += [LossRow("a", step, False, loss + rng.gauss(0, 0.05)), LossRow("b", step, True, loss + 0.1)]
    return update


def tensorboard_scalars(folder):
    """Return the pairs of step and value in a folder's TFRecord event files, by tag."""
    from tensorboardX.proto.event_pb2 import Event

    found = defaultdict(list)
    for path in sorted(folder.glob("events.out.tfevents.*")):
        data = path.read_bytes()
        while data:
            (length,) = struct.unpack_from("<Q", data)
            event, data = Event.FromString(data[12 : 12 + length]), data[16 + length :]
            for value in event.summary.value:
                found[value.tag].append((event.step, value.simple_value))
    return found
