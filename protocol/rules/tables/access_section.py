"""The ``[access]`` table of a manifest."""

from collections import Counter
from typing import Annotated, Any, Literal, Self

from pydantic import Field, SerializerFunctionWrapHandler, model_serializer, model_validator

from atoll.protocol.rules.field_marks import BelongsTo

from .values import Section, Strings, check_peer_id

MAX_PEERS = 4096


class AccessSection(Section):
    """The ``[access]`` table: who may take part."""

    admit: Literal["open", "list", "ticket", "earned"] = Field(
        description=(
            '"open" admits anybody, "list" those listed, "ticket" those invited, "earned" also strangers who pass '
            'audits; in a draft, "link" is "ticket" with a private link'
        )
    )
    peers: Annotated[Strings, BelongsTo("access.admit")] = Field(
        max_length=MAX_PEERS, description='peer ids to admit with admit = "list"'
    )
    steerable: bool = Field(default=False, description="retired; every run can be steered")
    banned: Strings = Field(
        default=(), max_length=MAX_PEERS, description="peer ids that may not take part; `atoll run ban` adds them"
    )

    @property
    def has_tickets(self) -> bool:
        """Whether each member needs a badge."""
        return self.admit in ("ticket", "earned")

    @property
    def admits_strangers(self) -> bool:
        """Whether people whom the owner has not chosen can become members."""
        return self.admit in ("open", "earned")

    @model_serializer(mode="wrap")
    def _without_unused_steering(self, handler: SerializerFunctionWrapHandler) -> Any:
        """Leave these fields out of every dump of a run that does not use them, so that its hashes stay."""
        values = handler(self)
        for name in ("steerable", "banned"):
            if not getattr(self, name):
                values.pop(name, None)
        return values

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        problems = []
        for peer in (*self.peers, *self.banned):
            try:
                check_peer_id(peer)
            except ValueError as error:
                problems.append(str(error))
        problems += [f"{peer} is listed {count} times" for peer, count in Counter(self.peers).items() if count > 1]
        if self.admit == "list" and not self.peers:
            problems.append('admit = "list" with no peers listed: nobody could take part')
        if self.admit != "list" and self.peers:
            problems.append(
                f'peers are listed, but admit = "{self.admit}" ignores them; use admit = "list" or peers = []'
            )
        if problems:
            raise ValueError("; ".join(problems[:5]))
        return self
