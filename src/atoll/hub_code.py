"""Keeps atoll's own processes from loading code from the Hugging Face Hub.

Nothing pins such code, so a node or a server with the owner's key would run whatever a branch holds on that day. The
libraries have no switch for all of it, so the packages that fetch it are made impossible to import. Code that comes
with a model is refused where the model is loaded, by ``trust_remote_code=False``.

This does not apply to a program that imports atoll, but only to the children that atoll starts for it.
"""

import os
import sys

DOWNLOADERS = ("kernels", "evaluate")
"""bitsandbytes and transformers fetch compiled code with the first, and tasks of lm-eval fetch scripts with the second.

bitsandbytes does so when peft imports it on a CPU with AVX512-BF16, and ignores ``USE_HUB_KERNELS``.
"""


def forbid() -> None:
    """Make the libraries use only their installed code in this process. Call this before they are imported."""
    import logging

    for name in DOWNLOADERS:
        sys.modules.setdefault(name, None)  # type: ignore[arg-type]
    os.environ["USE_HUB_KERNELS"] = "NO"  # Otherwise transformers asks for the hidden package.
    # bitsandbytes falls back on its own kernel, and would advise the user to install the hidden package.
    logger = logging.getLogger("bitsandbytes.backends.cpu.ops")
    logger.addFilter(lambda record: "kernels-community" not in str(record.msg))


def is_starting_child() -> bool:
    """Return whether Python is importing this package in order to run ``python -m atoll.MODULE``."""
    # Until the module runs, "-m" stands in sys.argv where sys.orig_argv has the module's name.
    if sys.argv[:1] != ["-m"]:
        return False
    return sys.orig_argv[-len(sys.argv)].startswith("atoll.")
