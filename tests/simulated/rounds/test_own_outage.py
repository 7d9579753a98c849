"""A peer whose own end of the network has failed blames nobody for what it has missed."""

import pytest

from tests.support.patching import override

from ..support.small_swarms import build, run


@pytest.mark.parametrize("was_cut_off", [False, True])
def test_a_silent_member_is_blamed_only_by_peers_whose_own_network_was_up(was_cut_off):
    swarm = build(4, budget={"rounds": 4})
    silent = str(swarm.hosts["p3"].peer_id)

    def crash_in_a_round(name, event, fields):
        if (name, event) != ("p3", "seal") or swarm.best.outer_step < 1:
            return
        swarm.crash("p3")
        if was_cut_off:
            now = swarm.network.loop.time()
            override(swarm.life("p0").peer.transport, "restored_at", lambda: now)

    swarm.hooks.append(crash_in_a_round)
    run(swarm, names=["p0", "p1", "p2"])
    blaming = {name for _, name, fields in swarm.named("refused") if fields["peer"] == silent}
    warned = {name for _, name, fields in swarm.named("warning") if f"without {silent}" in fields["message"]}
    assert blaming >= {"p1", "p2"}
    assert ("p0" in blaming, "p0" in warned) == (not was_cut_off, was_cut_off)
