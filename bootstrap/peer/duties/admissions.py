"""Gives strangers their seats, in a run where those are earned."""

from atoll.protocol.audit.gate import Gate
from atoll.protocol.membership.admission import TicketAdmission

from ..server import Server


async def admit_newcomers(server: Server) -> None:
    admission = server.transport.admission
    if server.manifest.access.admit == "earned" and isinstance(admission, TicketAdmission):
        gate = Gate(admission, server.run.audits, server.roles.attendance)
        server.keep(gate.run())
        server.sources.seats = lambda: gate.seats
