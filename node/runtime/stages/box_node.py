"""The process of a node that :mod:`.stage_box` starts. It is an ordinary pinned node that reports to the first one."""

import os
import queue
import sys
import traceback

from atoll.protocol.base.child_process import Parent, report
from atoll.protocol.base.errors import AtollError, RunOver
from atoll.protocol.base.shutdown import ending, run_to_end
from atoll.protocol.pipeline.box import Box

from ..life import run_node_loop
from ..node_session import display_name, node_session
from .box_channel import Ended, Listening, Logged, News, Setup, load_options
from .stage_box import local_addresses
from .stage_node import StageNode


async def _run(parent: Parent, setup: Setup, box: Box) -> int:
    options = load_options(setup.options)
    try:
        async with node_session(options, lambda event: parent.send(Logged(event)), box_pass=setup.box_pass) as session:
            parent.send(Listening(local_addresses(session)))
            await run_node_loop(session, StageNode(session, options, display_name(options, session), box=box))
        code = ending().code
    except RunOver:  # The session has logged the end.
        code = 0
    except AtollError as error:
        parent.send(Ended(report(error)))
        return error.exit_code
    if ending().signal is None:
        parent.send(Ended())
    return code


def main() -> int:
    """Run the node that the parent describes, and return its exit code."""
    parent, setups, boxes = Parent(), queue.SimpleQueue[Setup](), list[Box]()

    def on_message(message: Setup | News) -> None:
        if isinstance(message, Setup):
            boxes.append(Box(message.peers, message.index))
            setups.put(message)
        else:
            boxes[0].addresses, boxes[0].link.probed = message.addresses, message.probed

    parent.listen(on_message, Setup | News)
    try:
        return run_to_end(_run(parent, setups.get(), boxes[0]), service=True)
    except Exception:
        traceback.print_exc()
        return 1


if __name__ == "__main__":
    exit_code = main()
    sys.stderr.flush()
    os._exit(exit_code)  # Unloading torch and numba takes seconds.
