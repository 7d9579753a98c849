"""Compares a state that the owner signs with what a simulated run has committed."""

from msgspec.structs import replace

from atoll.protocol.phases.attested import start_of
from atoll.protocol.rules.allotments import cursor_after
from atoll.protocol.wire.cursor import leased_at


def assert_true(run, base):
    """Fail unless the run's commits lead to a state."""
    phase = run.log.newest.holding(base)
    if not base.head.height:
        assert replace(base, cursor=0) == replace(start_of(phase.manifest), cursor=0)
        return
    judge = run.judges[phase.id]
    body = judge.commits[base.head.id].body
    assert set(judge.digests[base.head.id.hex()]) == {base.digest.hex()}
    assert (base.tokens, base.head.outer_step) == (body.tokens, body.outer_step)
    assert leased_at(cursor_after(body)) <= leased_at(base.cursor) < 10**9
