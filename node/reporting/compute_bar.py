"""Draws where the volunteers' compute goes as one bar of text."""

from itertools import accumulate

from rich.text import Text

from atoll.protocol.base.units import several
from atoll.protocol.status.compute.use import KINDS, ComputeUse

WIDTH = 50
MARKS = {
    "merged": ("#", "green"),
    "paused": ("=", "yellow"),
    "slow_links": ("~", "magenta"),
    "standing_by": (".", "blue"),
    "clipped": ("x", "cyan"),
    "failures": ("!", "red"),
}
"""The character and the colour of each kind. The characters tell the kinds apart in a file, which has no colours."""


def compute_bar(use: ComputeUse) -> Text:
    """Return a line with the bar, and one with the share of each kind that rounds to a percent or more."""
    bar = Text(f"compute in the last {several(use.rounds, 'round')}: [")
    legend = []
    drawn = 0
    for (kind, share), total in zip(use.shares.items(), accumulate(use.shares.values()), strict=True):
        mark, colour = MARKS[kind]
        # Rounding the running total keeps the bar at its width.
        bar.append(mark * (round(WIDTH * total) - drawn), colour)
        drawn = round(WIDTH * total)
        if round(100 * share) or kind == "merged":
            legend.append(Text.assemble((mark, colour), f" {share:.0%} {KINDS[kind]}"))
    return Text.assemble(bar, "]\n  ", Text(", ").join(legend))
