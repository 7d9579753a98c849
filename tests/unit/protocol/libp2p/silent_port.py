"""A port that never answers."""

import contextlib
import socket
from collections.abc import Iterator


@contextlib.contextmanager
def hole() -> Iterator[str]:
    """An address at which nothing answers, as behind most firewalls: the queue of its socket is full."""
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        for _ in range(4):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                waiting.connect(listener.getsockname())
        yield f"/ip4/127.0.0.1/tcp/{listener.getsockname()[1]}"
