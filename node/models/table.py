"""The base class of the manifest tables that the node interprets."""

from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel, ConfigDict, ValidationError

from atoll.protocol.base.errors import ManifestError
from atoll.protocol.base.validation_errors import explain


class Table(BaseModel):
    """A manifest table. It holds only scalars and rejects unknown keys."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", strict=False, allow_inf_nan=False, use_attribute_docstrings=True
    )

    def to_table(self) -> dict[str, str | int | float | bool]:
        """Return every field that is not None, in the form that ``from_table`` reads."""
        return self.model_dump(exclude_none=True)


def validated(kind: type[Any], table: Mapping[str, Any], where: str) -> Any:
    """Return ``table`` as an instance of ``kind``, or raise :class:`ManifestError` that names the table ``where``."""
    try:
        return kind.model_validate(dict(table))
    except ValidationError as error:
        raise ManifestError(explain(error, kind, where)) from None
