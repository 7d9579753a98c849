"""Tables for terminals of any width.

A console for commands that go on, or have to leave in order, when nobody reads any more.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from rich.console import Console, ConsoleOptions, RenderResult
from rich.measure import Measurement
from rich.table import Table


class Columns:
    """A table in as many columns as there is room for: fewer are better than all of them cut short.

    build: makes the table of these columns. narrow: those that a narrow terminal does without, in this order."""

    def __init__(self, build: Callable[[Sequence[str]], Table], columns: Sequence[str], narrow: Sequence[str]) -> None:
        self._build = build
        self._columns = columns
        self._narrow = narrow

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        unbounded = options.update(width=1000)
        for left_out in range(len(self._narrow) + 1):
            table = self._build([name for name in self._columns if name not in self._narrow[:left_out]])
            if Measurement.get(console, unbounded, table).maximum <= options.max_width:
                break
        yield table


class LastingConsole(Console):
    """Falls silent when its reader has gone, as ``tee`` has at Ctrl-C; rich ends the process, and all its children."""

    def on_broken_pipe(self) -> None:
        self.quiet = True
