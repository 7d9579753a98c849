"""The release of transformers whose private functions atoll corrects."""

from atoll.installation import pip_install
from atoll.protocol.base.errors import ResourceError

TESTED_TRANSFORMERS = "5.27.1"


def unsuitable_transformers(task: str) -> ResourceError:
    """Return the error for a release of transformers that lacks a private function which atoll corrects."""
    import transformers

    return ResourceError(
        f"atoll cannot {task} with transformers {transformers.__version__}; upgrade atoll, or run "
        f"`{pip_install(f'transformers=={TESTED_TRANSFORMERS}')}`"
    )
