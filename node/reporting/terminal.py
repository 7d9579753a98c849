"""Extensions of rich for terminals that are narrow or get closed."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from atoll.protocol.base.units import several

SCREEN_LINES = 23
"""The lines of a standard terminal, less one for the prompt."""
FEWEST_ROWS = 3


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


@dataclass(frozen=True)
class OneScreen:
    """A summary, notes and a table. The table and then the notes are cut to fit, and a last line says so."""

    summary: Sequence[Text]
    notes: Sequence[Text]
    """The most important come first."""
    table: Callable[[int], RenderableType]
    """Builds the table with so many of its rows."""
    rows: int

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        def height(text: Text) -> int:
            return len(text.wrap(console, options.max_width))

        lines = max(console.height - 1, SCREEN_LINES) if console.is_terminal else SCREEN_LINES
        free = lines - sum(map(height, self.summary)) - 2  # The table's header, and the last line.
        yield from self.summary
        left_out = []
        for index, note in enumerate(self.notes):
            if height(note) > free - min(self.rows, FEWEST_ROWS):
                left_out.append(several(len(self.notes) - index, "more message"))
                break
            free -= height(note)
            yield note
        shown = max(free, FEWEST_ROWS)
        yield self.table(shown)
        if shown < self.rows:
            left_out.append(several(self.rows - shown, "more node"))
        if left_out:
            yield Text(f"--verbose shows {' and '.join(left_out)}")


class PipeSafeConsole(Console):
    """A console that goes quiet on a broken pipe, such as when Ctrl-C ends ``tee``.

    By default rich exits the process, which would prevent an orderly shutdown of its children.
    """

    def on_broken_pipe(self) -> None:
        self.quiet = True
