"""A swarm with one slow link."""

from atoll.protocol.base.rates import Caps

from ..swarm import Swarm, manifest

LINK = 128e3
"""Bytes per second of a fast link, which carries a contribution of :func:`shaped` in a second."""


def shaped(slow=None, *, is_declared=False, **rules):
    """Return three fast peers, and a fourth with the upload and download ``slow``."""
    run = manifest(
        parameters=1 << 15,
        state={"chunk": 1024},
        codec={"name": "float32"},
        budget={"rounds": 1000},
        round={"pace": "majority", **rules},
    )
    swarm = Swarm(run, bandwidth=LINK, steps=dict.fromkeys("abcd", 0.3), caps={"d": Caps(*slow)} if is_declared else {})
    for name in "abc":
        swarm.add(name)
    if slow:
        swarm.add("d", upload=slow[0], download=slow[1])
    return swarm
