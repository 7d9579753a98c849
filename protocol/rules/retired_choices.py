"""The merge rules and outer optimizers that only manifests of earlier protocols may select, and their replacements."""

from collections.abc import Mapping
from typing import Any, NamedTuple


class RetiredChoice(NamedTuple):
    """A value of a field with which no node trains any more."""

    table: str
    key: str
    value: str
    replacement: Mapping[str, Any]
    """What an upgrade sets in that table instead."""
    advice: str

    @property
    def refusal(self) -> str:
        return f'{self.table}.{self.key} = "{self.value}" is retired; use {self.advice}'

    @property
    def note(self) -> str:
        """Says what an upgrade does."""
        return f'{self.advice} replaces the retired "{self.value}"'


RETIRED_CHOICES = (
    RetiredChoice("round", "merge", "overwrite", {"merge": "carry"}, 'round.merge = "carry"'),
    RetiredChoice("round", "merge", "mix", {"merge": "carry", "mix": 0.5}, 'round.merge = "carry"'),
)


def retired_choices(tables: Mapping[str, Any]) -> list[RetiredChoice]:
    """Return the retired choices in the tables of a manifest or a draft, which need not be valid."""
    return [
        choice
        for choice in RETIRED_CHOICES
        if isinstance(table := tables.get(choice.table), Mapping) and table.get(choice.key) == choice.value
    ]
