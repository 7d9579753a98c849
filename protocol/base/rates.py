"""The bandwidth caps of a peer."""

import math
from dataclasses import dataclass

LINE_BYTES = 1.1
"""The bytes on the line for each byte of a stream, which allows for headers, acknowledgements and the DHT."""


@dataclass(frozen=True)
class Caps:
    """The most bytes per second that a peer may exchange with other peers. Infinity means no cap."""

    upload: float = math.inf
    download: float = math.inf
    relay: float = 0.0
    """The most that it relays between other peers, or 0 if it is no relay."""
    is_helper: bool = False
    """Whether it reduces for other peers, although it does not train."""
    helper_share: float = 1.0
    """The share of :attr:`helping` that it offers now. A server lowers it to leave the averaging to the nodes."""

    @property
    def helping(self) -> float:
        """The rate that a helper offers: its upload cap or else its relay's, within its download cap. 0 is no limit."""
        upload = self.upload
        if upload == math.inf and self.relay:
            upload = self.relay
        rate = min(upload, self.download)
        return rate if rate < math.inf else 0.0


UNCAPPED = Caps()
