"""The ``[budget]`` table of a manifest."""

from typing import Annotated, Any, Literal

from pydantic import Field, SerializerFunctionWrapHandler, model_serializer

from atoll.protocol.rules.field_marks import BelongsTo

from .values import Section


class BudgetSection(Section):
    """The ``[budget]`` table: the length of the run."""

    rounds: int = Field(
        ge=1, le=10**7, description="outer steps per fragment in the whole run; schedules are scaled to this"
    )
    by: Annotated[Literal["steps", "tokens"], BelongsTo("round.by")] = Field(
        default="steps",
        description=(
            'the run ends after budget.rounds rounds ("steps"), or after budget.rounds times round.every counted '
            '"tokens"'
        ),
    )

    @model_serializer(mode="wrap")
    def _without_unused_count(self, handler: SerializerFunctionWrapHandler) -> Any:
        """Leave the newer field out of every dump of a run that does not use it, so that its hashes stay."""
        values = handler(self)
        if self.by == "steps":
            values.pop("by", None)
        return values
