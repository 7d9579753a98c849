"""Small swarms with the rules of a new run."""

import asyncio

from ..swarm import Swarm, manifest

STEPS, BATCH, TOKENS = 20, 4, 10
LONG_ROUNDS = {"parameters": 16384, "bandwidth": 8_000}
"""Averaging takes about three seconds."""


def elastic_manifest(*, nodes=2, parameters=1024, rules=None, rounds=1000, chunk=1024):
    """Return a run with the rules of a new one. With two planned nodes, any two peers make a valid roster."""
    each = STEPS * BATCH
    usual = {
        "nodes": nodes,
        "max_group": 8,
        "by": "tokens",
        "every": nodes * each * TOKENS,
        "grace": 0.0,
        "robust": True,
        "allowance": 1,
        "pace": "majority",
        "stale": "shorten",
        "weight_cap": 32 * each * TOKENS,
        "overlap": STEPS,
    }
    return manifest(
        round=usual | (rules or {}),
        model={"context": TOKENS},
        inner={"batch": BATCH},
        budget={"rounds": rounds, "by": "tokens"},
        parameters=parameters,
        state={"chunk": chunk},
    )


def elastic_swarm(steps, *, nodes=2, parameters=1024, rules=None, rounds=1000, chunk=1024, kind=Swarm, **options):
    run = elastic_manifest(nodes=nodes, parameters=parameters, rules=rules, rounds=rounds, chunk=chunk)
    swarm = kind(run, steps={f"p{number}": step for number, step in enumerate(steps)}, **options)
    for name in swarm.steps:
        swarm.add(name)
    return swarm


async def until(condition):
    while not condition():
        await asyncio.sleep(0.02)


def play(swarm, main):
    """Return the rosters of the final chain."""
    swarm.network.run(main, limit=600)
    assert swarm.violations == []
    return [commit.body.roster for commit in swarm.chain(swarm.best.id)]


def contributors(swarm, seal):
    return {swarm.name_of(member.peer) for member in seal.members if member.weight}


def entry(seal, name):
    return next((member for member in seal.members if member.peer == f"sim-{name}"), None)
