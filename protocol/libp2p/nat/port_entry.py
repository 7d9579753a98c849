"""An entry in a router's table of forwarded ports, and the ways in which one can block a port."""

from dataclasses import dataclass

from atoll.protocol.base.errors import NetworkError


@dataclass(frozen=True)
class Entry:
    """The machine and port to which an outside port leads. ``label`` is the description that its author gave it."""

    host: str
    port: int
    label: str
    is_enabled: bool = True

    def leads_to(self, other: Entry) -> bool:
        """Return whether this entry forwards to the machine and port of ``other``."""
        return self.is_enabled and (self.host, self.port) == (other.host, other.port)


class PortConflict(NetworkError):
    """The router does not forward a port, because it is taken."""


class StaleEntry(NetworkError):
    """The router keeps this peer's entry for an address that the machine no longer has. That ends with its lease."""
