"""Renders a table as plain text, for output that is not styled."""

from collections.abc import Iterable

from rich.console import Console
from rich.table import Table
from rich.text import Text

UNLIMITED_WIDTH = 1_000_000


def table_lines(table: Table, rows: Iterable[Iterable[str]], width: int = UNLIMITED_WIDTH) -> list[str]:
    """Add ``rows`` to ``table``, and return its lines that are not blank. No cell is read as markup."""
    for row in rows:
        table.add_row(*map(Text, row))
    console = Console(width=width, force_terminal=False, force_jupyter=False, legacy_windows=False)
    options = console.options
    options.encoding = "utf-8"  # Otherwise the borders would depend on the locale.
    lines = (
        "".join(segment.text for segment in line).rstrip() for line in console.render_lines(table, options, pad=False)
    )
    return [line for line in lines if line]
