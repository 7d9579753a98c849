"""What a node reports about its link, and how ``atoll status`` and the web page present it."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Annotated, Any

import msgspec

from atoll.protocol.rules.pace import acceptable
from atoll.protocol.wire.messages import Peer, Ratio

NOTABLE_LOSS = 0.05
"""The share of their time that nodes must lose before a link is said to set the pace."""


class LinkStatus(msgspec.Struct, frozen=True):
    """The fields of a ``link`` event. Rates are in bytes per second, and 0 if unknown."""

    share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 1.0
    """The share of the node's work that is averaged."""
    upload: Ratio = 0.0
    download: Ratio = 0.0
    needed_upload: Ratio = 0.0
    """With ``needed_download``, the rates that would suffice."""
    needed_download: Ratio = 0.0
    behind: bool = False
    """Whether averages are made faster than the node downloads them."""
    slow: bool = False
    """Whether the last roster listed the node as a slow member, which is not waited for."""
    pacer: Peer | None = None
    """The member whose link sets the pace of the rounds, if any does."""
    relayed: Annotated[float, msgspec.Meta(ge=0, le=1)] | None = None
    """The share of the pairs behind NAT in its last round that needed the relay, or None if none uses a relay."""

    @property
    def is_slow(self) -> bool:
        """Whether the link is too slow. A share below 1 alone only means that a round has missed the node."""
        return self.behind or self.slow


def pace_setter(links: Iterable[LinkStatus | None], shares: Mapping[str, float] | None = None) -> str | None:
    """Return the peer whose link sets the pace according to at least half of the nodes that report on theirs.

    Nobody is named if the measured ``shares`` of the compute (:mod:`.compute.use`) show that next to nothing is lost.
    """
    if shares is not None and shares["paused"] + shares["slow_links"] < NOTABLE_LOSS:
        return None
    named = [link.pacer for link in links if link is not None]
    return next((peer for peer, count in Counter(filter(None, named)).most_common(1) if 2 * count >= len(named)), None)


def link_fields(link: LinkStatus | None, upload: float, download: float, *, has_work: bool = True) -> dict[str, Any]:
    """Return the JSON fields about a peer's link. ``upload`` and ``download`` are the rates in its record.

    A peer that has contributed nothing, such as an observer, has no share unless its link is the cause.
    """
    told = link or LinkStatus()
    has_share = link is not None and (has_work or told.share < 1)
    rates = {"upload": told.upload or upload, "download": told.download or download}
    rates |= {"needed_upload": acceptable(told.needed_upload), "needed_download": acceptable(told.needed_download)}
    fields: dict[str, Any] = {name: round(rate) or None for name, rate in rates.items()}
    return fields | {
        "averaged_share": round(told.share, 3) if has_share else None,
        "slow": told.is_slow,
        "slow_download": told.behind,
    }
