"""What a peer gives its monitoring to look at."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

from atoll.protocol.audit.book import AuditBook
from atoll.protocol.membership.newcomers import Admissions
from atoll.protocol.membership.server_disks import Forecast
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.watch.feed import Feed
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.transport import Transport

from .updates import Expiry


@dataclass
class Sources:
    """The sources of one peer's monitoring. The peer keeps them up to date, and leaves out those that it lacks."""

    transport: Transport
    signer: Signer
    manifest: Manifest
    """The run's first manifest."""
    folder: Path
    """The state folder, which holds the history."""
    address: Callable[[], RunAddress]
    """Returns the run address, which changes if a server's router gets another one."""
    phases: PhaseLog | None = None
    audit_book: AuditBook = field(default_factory=AuditBook)
    feed: Feed | None = None
    """The peer's own feed. A bootstrap peer has none."""
    is_data_shared: bool = False
    """Whether nodes receive the run's data from peers, and so join without ``--data``."""
    restorable: Callable[[], Awaitable[list[tuple[int, int]]]] | None = None
    """Returns the ranges of outer steps that the peer's archive can restore."""
    has_changed_data: Callable[[], bool] = lambda: False
    """Returns whether the peer has stopped serving data files because they have changed."""
    disk_forecast: Callable[[], Forecast | None] = lambda: None
    """Returns when a server's disk will be full, if that is soon."""
    permission: Callable[[], Expiry | None] = lambda: None
    """Reads when a server's delegation expires, if it has one."""
    seats: Callable[[], Admissions | None] = lambda: None
    """Returns the state of a server's gate, in a run whose seats are earned."""

    @property
    def is_server(self) -> bool:
        return self.feed is None

    def current_address(self) -> RunAddress:
        """Return the run address with the owner's changes to its servers."""
        return self.address() if self.phases is None else self.phases.newest.address(self.address())

    def newest_phase(self) -> Phase:
        return Phase.first_of(self.manifest) if self.phases is None else self.phases.newest
