"""The ``[data]`` table of a manifest."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, Self

from pydantic import Field, model_validator

from .table import Table, validated


class DataConfig(Table):
    """Where the training bytes come from, and the hash that pins them."""

    source: Literal["stdlib", "text"] = "stdlib"
    """``stdlib``: Python's own sources, alike only where Python is exactly the same; ``text``: a folder or file."""
    path: str | None = None
    """Folder or file of text here, with ``source = "text"``. Nodes never go by it: they are told theirs with --data."""
    files: str | None = Field(default=None, pattern=r"^[0-9a-f]{64}$")
    """BLAKE3 of the sorted list of files and their hashes; missing until pinned."""
    python: str | None = None
    """Version of Python whose standard library was pinned; only used to explain a mismatch."""
    count: int | None = Field(default=None, ge=0)
    """Number of files pinned; only used to explain a mismatch."""
    unit: Literal["sequence"] = "sequence"
    """What one sample unit of a lease is."""

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        if self.source == "stdlib" and self.path is not None:
            raise ValueError('path is only for source = "text"; remove it, or write source = "text"')
        return self

    @classmethod
    def from_table(cls, table: Mapping[str, Any]) -> DataConfig:
        """Raises :class:`ManifestError`."""
        return validated(cls, table, "data")
