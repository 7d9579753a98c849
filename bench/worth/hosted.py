"""Runs ``atoll host`` and real nodes on this machine."""

import sys
import time
from collections.abc import Sequence
from pathlib import Path

from bench.support.common import Row
from bench.support.hosting import hosting

from atoll.node.models.config import ModelConfig
from atoll.node.reporting.events import read_events
from atoll.organiser.exports.saved_weights import read_weights
from atoll.protocol.base.event_log import EVENT_FILE

from .text import Text

NODE = ("--device", "cpu", "--threads", "1")
REPORT_EVERY = 60.0


def train(folder: Path, options: Sequence[str], nodes: int, text: Text) -> Row:
    """Return the held-out loss of a run with these options of ``atoll host``, and what else the run has done."""
    began = time.monotonic()
    with hosting(folder, options) as server:
        children = [server.start_node(index, NODE) for index in range(nodes)]

        def has_ended() -> bool:
            return all(child.code is not None for child in children)

        while not server.wait_until(has_ended, REPORT_EVERY):
            print(f"real nodes: {server.page()['done']:.0%} is done", file=sys.stderr, flush=True)
        seconds = time.monotonic() - began
        changes = [line for line in server.log.read_text().splitlines() if line.startswith("Change ")]

    states = [read_weights(folder / child.name) for child in children]
    last = states[0]
    assert isinstance(last.model, ModelConfig)  # The options name a preset.
    events = read_events(folder / children[0].name / EVENT_FILE)
    return {
        "loss": text.loss(last.model, last.params),
        "tokens": last.metadata.tokens,
        "rounds": len({event["outer_step"] for event in events if event["event"] == "digest"} - {0}),
        "are_digests_equal": len({state.metadata.digest for state in states}) == 1,
        "changes": changes,
        "seconds": round(seconds),
    }
