"""``python -m atoll.node.models.prepare TABLE``: computes a model's tensor list and initial weights into the cache.

The daemon runs this in a short-lived process, so that it never holds torch and transformers in its own memory.
``TABLE`` is the ``[model]`` table as JSON. An error is printed on standard output as a JSON array of its type and its
message.
"""

from __future__ import annotations

import json
import sys

from atoll.protocol.base.errors import AtollError

from .catalog import spec_of
from .config import read_model_table


def main(table: str) -> int:
    """Prepare the model and return the exit code."""
    try:
        spec_of(read_model_table(json.loads(table))).initial()
    except AtollError as error:
        print(json.dumps([type(error).__name__, str(error)]))
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
