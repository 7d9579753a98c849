"""``python -m atoll.node.models.prepare TABLE``: computes a model's tensor list and initial weights into the cache.

The daemon runs this in a short-lived process, so that it never holds torch and transformers in its own memory.
``TABLE`` is the ``[model]`` table as JSON.
"""

import json
import sys

from atoll.protocol.base.child_process import answer

from .catalog import spec_of
from .config import read_model_table


def main(table: str, only: str | None = None) -> int:
    """Prepare the model and return the exit code. With ``only = "tensors"``, nothing but the configuration is read."""

    def prepare() -> None:
        spec = spec_of(read_model_table(json.loads(table)))
        if spec.tensors and only is None:
            spec.initial()

    return answer(prepare)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
