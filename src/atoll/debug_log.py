"""The log of ``ATOLL_DEBUG=1``. Importing atoll switches it on, so it covers every child and the Python API.

Only atoll's own loggers are switched on, because those of HTTP libraries print headers and signed URLs.
"""

import contextlib
import logging
import os
import re
import sys

from .protocol.base.printable import printable
from .protocol.base.processes import debug_output, share_debug_output

_URL = re.compile(r"(?<=\w)://\S+")
"""Any part of a URL can be secret: that of a Telegram bot has its token in the place of the host."""
_HUB_TOKEN = re.compile(r"\bhf_(oauth_[\w.-]+|[A-Za-z0-9]{20,})")
_SECRET_VARIABLE = re.compile("TOKEN|KEY|SECRET|PASSWORD|RDZV_ID")
_SHORTEST_SECRET = 8
"""A shorter value is a setting, as in ``TOKENIZERS_PARALLELISM=false``."""


def switch_on() -> None:
    """Send all that atoll logs to the standard error of the process that the user has started."""
    inherited = debug_output()
    if inherited is None:
        share_debug_output()
    handler = _Handler(inherited)
    layout = f"%(asctime)s.%(msecs)03d %(levelname)s {_role()}[%(process)d] %(module)s: %(message)s"
    handler.setFormatter(logging.Formatter(layout, "%H:%M:%S"))
    logger = logging.getLogger("atoll")
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    logger.propagate = False  # The handlers of a user's program would not remove the secrets.
    logger.debug("started by process %d", os.getppid())


def _role() -> str:
    """Return the name of this process's command or module, such as ``bootstrap`` or ``node.data.worker``."""
    words = " ".join(sys.orig_argv)
    found = re.search(r"(?: -m atoll[ .]|/atoll )([a-z_.]+)(?: |$)", words)
    return found[1] if found else "python"


def _without_secrets(text: str) -> str:
    for name, value in os.environ.items():
        if _SECRET_VARIABLE.search(name) and len(value) >= _SHORTEST_SECRET:
            text = text.replace(value, "…")
    if "+" in text or "key" in text:  # Each secret follows one. The import is too heavy for every first line.
        from .protocol.wire.ticket import without_secrets

        text = without_secrets(text)
    text = _HUB_TOKEN.sub("hf_…", text)
    return _URL.sub("://…", text)


class _Handler(logging.Handler):
    """Writes each record as one line, so that text from a peer can neither forge a line nor control the terminal."""

    def __init__(self, descriptor: int | None) -> None:
        super().__init__()
        self._descriptor = descriptor

    def emit(self, record: logging.LogRecord) -> None:
        # A closed terminal or a faulty record must not end a node.
        with contextlib.suppress(Exception):
            line = printable(_without_secrets(self.format(record)), 8000) + "\n"
            if self._descriptor is None:
                sys.stderr.write(line)
                sys.stderr.flush()
            else:
                os.write(self._descriptor, line.encode())
