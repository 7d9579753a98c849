"""Makes one run in a separate process: ``python -m atoll.organiser.compare.worker JOB``.

JOB is a JSON file with the output of :meth:`.jobs.Job.describe`. The worker prints one JSON object per line. Progress
lines have the form ``{"done": n, "of": m}``. The last line is ``{"result": …}``, or ``{"diverged": reason}`` if the
values became too large to encode or evaluate. That line also has the ``code`` hash and the git ``commit`` of the source
code that the worker ran.
"""

import json
import math
import sys
import time
from pathlib import Path
from typing import Any

EVERY = 0.5
"""Seconds between two progress lines."""


def main(path: str) -> int:
    from atoll.organiser.swarm.launch import Interrupted
    from atoll.protocol.base.errors import AtollError, NonFinite
    from atoll.protocol.rules.manifest import Manifest

    from .results import code_version, commit
    from .scenario import Scenario

    def say(line: dict[str, Any]) -> None:
        print(json.dumps(line, allow_nan=False), flush=True)

    last = 0.0

    def progress(done: int, of: int) -> None:
        nonlocal last
        if time.monotonic() - last >= EVERY:
            last = time.monotonic()
            say({"done": done, "of": of})

    raw = json.loads(Path(path).read_text("utf-8"))
    try:
        manifest = Manifest.from_dict({"name": "compare", "access": {"admit": "open", "peers": []}, **raw["manifest"]})
        scenario = Scenario.of(raw["scenario"], "scenario")
        sources = {"code": code_version(), "commit": commit()}
        if scenario.real:
            from .real import run_real

            result = run_real(manifest, scenario, Path(path).parent, progress)
        else:
            from atoll.node.runtime.checks.preflight import prepare_kernels

            from .simulate import simulate

            prepare_kernels()
            result = simulate(manifest, scenario, progress)
        if not math.isfinite(result["loss"]):
            raise NonFinite("the loss is not finite")
        say({"result": result, **sources})
    except NonFinite as error:
        say({"diverged": str(error), **sources})
    except Interrupted:
        return 130
    except AtollError as error:
        print(f"atoll: error: {error}", file=sys.stderr, flush=True)
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
