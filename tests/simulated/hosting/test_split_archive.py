"""A network split in which both sides reach an archive."""

import asyncio

import pytest

from ..archive import Archived
from ..support.anchored import LEFT, RIGHT, build, chain_of, hand_over, sealed, until

pytestmark = pytest.mark.slow


def split(then, *, anchors=False):
    """Cut the sides apart until the smaller one has seen the other's chain grow, and continue with ``then``."""
    swarm = build(LEFT + RIGHT, budget={"rounds": 10**6})
    swarm.log = False
    archived, switches, warnings = Archived(swarm, anchor_every=10.0), [], []

    def note(name, event, fields):
        if name in RIGHT and event == "resync":
            switches.append(name)
        if name in RIGHT and event == "warning" and "has split" in fields["message"]:
            warnings.append(name)

    async def main():
        await until(swarm, lambda: archived.events and archived.archive.head.height >= 5)
        if anchors:
            archived.delegate(10**6)
        swarm.hooks.append(note)
        cut, before = swarm.network.cut(LEFT, RIGHT), swarm.life("p3").peer.head.outer_step
        await asyncio.sleep(60)
        assert switches == []
        assert sorted(warnings) == RIGHT
        assert swarm.life("p3").peer.head.outer_step > before + 10
        theirs = archived.archive.head
        assert theirs.id in chain_of(swarm, "p0")
        then(swarm, cut, theirs)
        await until(swarm, lambda: all(theirs.id in chain_of(swarm, name) for name in RIGHT), 150)

    swarm.network.run(main())
    assert swarm.violations == []


@pytest.mark.long_after(1)
@pytest.mark.parametrize("anchors", [False, True])
def test_the_smaller_side_keeps_its_chain_until_the_sides_meet(anchors):
    split(lambda swarm, cut, theirs: cut.heal(), anchors=anchors)


@pytest.mark.long
def test_it_continues_the_archives_chain_once_the_larger_side_has_gone():
    split(lambda swarm, cut, theirs: [swarm.crash(name) for name in LEFT])


@pytest.mark.long
def test_it_continues_the_archives_chain_once_its_own_has_stopped():
    split(lambda swarm, cut, theirs: swarm.network.cut("p3", "p4"))


@pytest.mark.long
def test_it_obeys_the_organisers_anchor():
    split(lambda swarm, cut, theirs: [hand_over(swarm, name, sealed(swarm, theirs)) for name in LEFT + RIGHT])
