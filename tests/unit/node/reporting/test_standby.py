"""What a volunteer is told whose node stands by."""

from dataclasses import replace

import pytest

from atoll.node.reporting.standby import STANDING_BY, standby_reason
from atoll.protocol.watch.messages import public_reason
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import Record
from tests.simulated.swarm import manifest

from .snapshots import PEER, report, snapshot, told


def reason_for(nodes=8, seats=12, batch=4, server=1e9, rate_of="server", is_reachable=False, has_yielded=False):
    """Twelve nodes behind NAT train for 20 s a round, and each update has about 1,000 bytes."""
    rules = {"nodes": nodes, "max_group": seats, "by": "tokens", "every": 3200, "grace": 0.0}
    run = manifest(round=rules, inner={"batch": batch})
    common = {"run": bytes(32), "issued": 0.0, "expires": 1.0, "addresses": (), "head": GENESIS}
    records = [Record(peer=f"p{number}", state="training", step_time=1.0, **common) for number in range(12)]
    records.append(Record(peer=rate_of, state="serving", upload=server, **common))
    return standby_reason(run, records, "server".__eq__, is_reachable=is_reachable, has_yielded=has_yielded)


@pytest.mark.parametrize(
    ("case", "limit", "port"),
    [
        ({}, "would make the model worse", "a port would not help"),
        ({"server": 1000.0}, "the server's link is too busy", "relieves the server"),
        ({"server": 1000.0, "is_reachable": True}, "the server's link is too busy", "need not do anything"),
        ({"server": 1000.0, "rate_of": "stranger"}, "would make the model worse", "a port would not help"),
        ({"seats": 8, "batch": 1}, "too small to divide", "a port would not help"),
        ({"nodes": 48, "seats": 64, "has_yielded": True}, "relay's streams", "relieves the server"),
    ],
)
def test_the_reason_names_the_limit_and_whether_a_port_helps(case, limit, port):
    reason = reason_for(**case)
    assert reason.startswith(f"{case.get('seats', 12)} nodes train")
    assert limit in reason
    assert port in reason
    assert public_reason(reason) == reason


def test_the_status_says_why_nodes_stand_by():
    text, _ = told(replace(snapshot(), reports={PEER: report(rest=(STANDING_BY, reason_for()))}))
    assert "standing by: 1 node (reef: 12 nodes train, and with its" in text
