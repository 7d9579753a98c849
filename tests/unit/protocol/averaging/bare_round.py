"""A round without a network, for tests of single decisions."""

from types import SimpleNamespace

from atoll.protocol.averaging.round import Round
from atoll.protocol.rules.cost import Relay
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import hash_of

RUN = Manifest.make("stall", parameters=8 * 256, theta0="0" * 64, state={"chunk": 256}, round={"pace": "majority"})


def round_of(seal, me):
    around = SimpleNamespace(
        transport=SimpleNamespace(peer_id=me, now=lambda: 0.0),
        messenger=SimpleNamespace(silent_for=lambda peer, since: 0.0),
        manifest=RUN,
        layout=RUN.layout,
        relay=Relay(),
        usual=60.0,
        carried=None,
        events=lambda event, **fields: None,
    )
    return Round(around, seal, bytes(64), hash_of(seal), None)
