"""Looks for a path to the run's servers that drops large packets, for the doctor and for a node in trouble."""

from collections.abc import Iterable

from atoll.protocol.base.errors import NetworkError
from atoll.protocol.libp2p.peers.diagnosis import Cause
from atoll.protocol.libp2p.peers.tcp_probe import examine_packets

from .resources import Finding, Status


async def check_packets(addresses: Iterable[str]) -> Finding | None:
    """Return a finding if large packets miss a server at these multiaddresses. It is an error if they reach none."""
    reports = await examine_packets(addresses)
    dropping = [report for report in reports if report.cause is Cause.LARGE_DROPPED]
    if not dropping:
        return None
    has_other_path = any(report.cause is Cause.REACHABLE for report in reports)
    status: Status = "warning" if has_other_path else "error"
    return Finding("packets", status, str(dropping[0]), dropping[0].remedy, NetworkError.exit_code)
