"""The doctor's check of the limit on threads."""

from atoll.protocol.base.host_limits import FEWEST_THREADS, NODE_THREADS, thread_limit

from .resources import Finding


def check_threads() -> Finding:
    """Return whether the limit on threads and processes leaves enough of them for a node."""
    limit = thread_limit()
    if limit is None:
        return Finding("threads", "ok", "their number is not limited")
    message = f"{limit}, of which {limit.free} are free"
    if limit.free >= NODE_THREADS:
        return Finding("threads", "ok", message)
    message += f", but a node needs {NODE_THREADS}"
    return Finding("threads", "error" if limit.free < FEWEST_THREADS else "warning", message, limit.fix)
