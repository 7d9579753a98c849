"""Describes why a peer cannot be reached: one cause and one remedy for each of its addresses. It does no I/O."""

from dataclasses import dataclass
from enum import StrEnum

from atoll.protocol.wire.transport import PeerId


class Cause(StrEnum):
    """The outcome of probing one address."""

    REACHABLE = "reachable"
    REFUSED = "refused"
    DROPPED = "dropped"
    SILENT = "silent"
    LARGE_DROPPED = "large_dropped"
    WRONG_PEER = "wrong_peer"
    NOT_A_PEER = "not_a_peer"
    NO_ROUTE = "no_route"
    UNKNOWN_HOST = "unknown_host"
    OWN_ADDRESS = "own_address"
    LOCAL_ERROR = "local_error"
    UNCHECKED = "unchecked"


_REMEDIES = {
    Cause.REFUSED: "check that the peer is running, and that it announces the port that it listens on or forwards",
    Cause.DROPPED: "check that the machine is up, and open this TCP port in its firewall or forward it in its router",
    Cause.SILENT: "check that the peer is not suspended or overloaded, and that the port is forwarded to it",
    Cause.LARGE_DROPPED: "a VPN or tunnel on the way has a wrong MTU: lower it with "
    "`sudo ip link set DEVICE mtu 1280`, or run `sudo sysctl net.ipv4.tcp_mtu_probing=1`",
    Cause.WRONG_PEER: "ask for the newest address, or correct the peer's --announce or port forwarding",
    Cause.NOT_A_PEER: "check that the port is forwarded to the peer and not to another program",
    Cause.NO_ROUTE: "check that the machine is up and that both use the same IP version, or have the peer --announce "
    "an address that this machine can reach",
    Cause.UNKNOWN_HOST: "check the spelling of the host name and this machine's DNS settings",
    Cause.OWN_ADDRESS: "have the peer --announce an address that is valid outside its container or private network",
    Cause.LOCAL_ERROR: "check this machine's firewall and its limit on open files",
}


@dataclass(frozen=True)
class AddressReport:
    """What happened when one address was probed. ``str()`` gives the address and the detail."""

    address: str
    """The multiaddress, without the peer id."""
    cause: Cause
    detail: str
    """What happened, in words."""

    @property
    def remedy(self) -> str:
        """What the user can do about it. This is empty if the address works or was not checked."""
        return _REMEDIES.get(self.cause, "")

    def __str__(self) -> str:
        return f"{self.address}: {self.detail}"


@dataclass(frozen=True)
class Diagnosis:
    """The result of probing all addresses of a peer. ``str()`` gives one line per address, with its remedy."""

    peer: PeerId
    is_connected: bool
    """Whether a connection to the peer exists anyway, for example because it dialled us."""
    reports: tuple[AddressReport, ...]
    """One report per address. A host name has one for each distinct outcome among its IP addresses."""

    @property
    def is_dialable(self) -> bool:
        """Whether the peer proved its identity at one of its addresses."""
        return any(report.cause is Cause.REACHABLE for report in self.reports)

    def __str__(self) -> str:
        lines = [f"{report}; {report.remedy}" if report.remedy else str(report) for report in self.reports]
        return "\n".join(lines) or (
            f"no address of {self.peer} is known; it must dial this peer, or be started with --listen and --announce"
        )
