"""Tells a volunteer why the node stands by, and whether opening a port would help.

The node follows no commits, so it judges by the manifest and the peers' records. The sentence also reaches monitors,
which cut it at :data:`atoll.protocol.watch.messages.MAX_REASON` characters.
"""

import statistics
from collections.abc import Callable, Iterable

from atoll.node.models.config import InnerConfig
from atoll.protocol.codecs import get_codec
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.peer_records import Record

BUSY = 0.25
"""The server's link counts as the limit if the updates of the nodes behind NAT fill it for this share of a round."""
LARGE_GROUP = 64
"""The largest group that has been tested, which is also what a relay connects if nobody opens a port."""
STANDING_BY = "standing by"


def standby_reason(
    manifest: Manifest,
    records: Iterable[Record],
    is_server: Callable[[str], bool],
    *,
    is_reachable: bool,
    has_yielded: bool,
) -> str:
    """Return the sentence for a node that has no seat.

    Args:
        manifest: The run's present settings.
        records: The records of the other peers.
        is_server: Returns whether a peer is a bootstrap peer.
        is_reachable: Whether the node has an open port.
        has_yielded: Whether it has just given its seat to another.
    """
    is_server_busy = _server_load(manifest, list(records), is_server) >= BUSY
    limit = "the server's link is too busy for more" if is_server_busy else _limit_of_settings(manifest)
    turn = "has made room, and gets another turn" if has_yielded else "takes over when one leaves"
    sentence = f"{manifest.round.max_group} nodes train, and {limit}; this one {turn}"
    if is_reachable:
        return f"{sentence}; you need not do anything"
    if is_server_busy or manifest.round.max_group >= LARGE_GROUP:
        return f"{sentence}; opening a port does not shorten the wait, but relieves the server once it trains"
    return f"{sentence}; opening a port would not help"


def _limit_of_settings(manifest: Manifest) -> str:
    rules = manifest.round
    batch = InnerConfig.from_table(manifest.inner).batch
    if rules.max_group >= LARGE_GROUP:
        return "larger groups are untested, and can exceed the relay's streams"
    if rules.max_group >= rules.nodes * batch:
        return "the run's batch is too small to divide among more"
    return "with its present batch and links, more would make the model worse or the run no faster"


def _server_load(manifest: Manifest, records: list[Record], is_server: Callable[[str], bool]) -> float:
    """Return the share of a planned round in which the updates of the nodes behind NAT fill the server, or else 0."""
    # A server's record states its relay's cap in place of its upload rate.
    rate = max((record.upload for record in records if is_server(record.peer)), default=0.0)
    seated = [record for record in records if record.state in ("training", "averaging") and record.step_time]
    if not rate or not seated or manifest.codec.kind.has_factors:
        return 0.0
    hidden = sum(not record.reachable for record in seated)
    update_bytes = get_codec(manifest.codec.format).encoded_size(manifest.state.parameters)
    round_seconds = manifest.round.inner_steps * statistics.median(record.step_time for record in seated)
    return hidden * update_bytes / rate / round_seconds
