"""Extensions of rich for terminals that are narrow or get closed."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.measure import Measurement
from rich.table import Table


def wrap(line: str, width: int, indent: int = 0) -> str:
    """Break a line at its spaces, and indent the later parts. A word that is too long stays whole, to be copied."""
    first, *words = line.split(" ")
    lines = [first]
    for word in words:
        if cell_len(f"{lines[-1]} {word}") <= width:
            lines[-1] += f" {word}"
        elif indent + cell_len(word) <= width:
            lines.append(" " * indent + word)
        else:
            lines.append(word)
    return "\n".join(lines)


class Columns:
    """A table that drops whole columns to fit the terminal, instead of truncating all of them.

    Args:
        build: Builds the table with the given columns.
        columns: The names of all columns.
        narrow: The columns that may be dropped, in the order in which they are dropped.
    """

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
    """A console that goes quiet on a broken pipe, such as when Ctrl-C ends ``tee``.

    By default rich exits the process, which would prevent an orderly shutdown of its children.
    """

    def on_broken_pipe(self) -> None:
        self.quiet = True
