"""The ``[audit]`` table of a manifest: who checks the members' work, and what follows (docs/spec/audits.md)."""

from pydantic import Field, field_validator

from atoll.protocol.base.validation_errors import shown

from .access_section import MAX_PEERS
from .values import Section, Strings, check_peer_id


class AuditSection(Section):
    """The ``[audit]`` table. Apart from the members' statements, it changes no rule of a round or a commit."""

    auditor: str = Field(
        default="",
        max_length=128,
        description="peer id of the node or observer that audits; `atoll run audit` sets it",
    )
    remove: bool = Field(default=False, description="remove nodes that keep failing their audits")
    pardoned: Strings = Field(
        default=(),
        max_length=MAX_PEERS,
        description="PEER@N voids a node's failed audits before change N; `atoll run unban` adds them",
    )

    @field_validator("auditor")
    @classmethod
    def _auditor(cls, value: str) -> str:
        return value and check_peer_id(value)

    @field_validator("pardoned")
    @classmethod
    def _pardoned(cls, entries: tuple[str, ...]) -> tuple[str, ...]:
        for entry in entries:
            peer, _, phase = entry.partition("@")
            if not (phase.isascii() and phase.isdigit() and len(phase) <= 4):
                raise ValueError(f"expected a peer id, @ and the number of a phase, found {shown(entry)}")
            check_peer_id(peer)
        return entries

    @property
    def pardons(self) -> dict[str, int]:
        """For each pardoned peer, the number of the first phase in which its failures count again."""
        pardons: dict[str, int] = {}
        for entry in self.pardoned:
            peer, _, phase = entry.partition("@")
            pardons[peer] = max(int(phase), pardons.get(peer, 0))
        return pardons
