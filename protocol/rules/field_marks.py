"""The properties of a manifest's fields, which are declared with them: ``chunk: Annotated[int, Fixed()]``.

:class:`Fixed` and :class:`Written` are consensus. The other marks only guide the organiser's commands.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from pydantic import BaseModel
from pydantic.fields import FieldInfo


@dataclass(frozen=True)
class NewRuns:
    """The value that a new manifest gets instead of the default. With ``needs_robust``, only if it is robust."""

    value: Any
    needs_robust: bool = False


@dataclass(frozen=True)
class BelongsTo:
    """The field returns to its default when the field ``choice`` changes in a live run."""

    choice: str


class Fixed:
    """A live run cannot change the field."""


class Written:
    """The run id covers the field even at its default. Others are then omitted, so that adding one changes no id."""


def fields_of(model: type[BaseModel], prefix: str = "") -> Iterator[tuple[str, FieldInfo]]:
    """Yield the dotted name and the declaration of each field, with those of a typed table in place of the table."""
    for name, field in model.model_fields.items():
        kind = field.annotation
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            yield from fields_of(kind, f"{prefix}{name}.")
        else:
            yield prefix + name, field


def marked[T](model: type[BaseModel], kind: type[T], prefix: str = "") -> list[tuple[str, T]]:
    """Return each mark of one kind, with the dotted name of its field."""
    return [(key, mark) for key, field in fields_of(model, prefix) for mark in field.metadata if isinstance(mark, kind)]
