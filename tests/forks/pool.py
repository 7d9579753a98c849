"""The fork servers of one pytest process, and which starts of the current test may use them."""

import contextlib
import functools
import os
import subprocess
import sys
import threading
from pathlib import Path

from . import client, linux, server

SERVERS = 2
"""Forks share their server's hash seed. Starts alternate, so peers that depend on the order of a set still disagree."""
ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
ROOT = Path(__file__).parents[2]


@functools.cache
def is_supported():
    """Return whether this system has the calls and the files in /proc that a fork needs. Some sandboxes do not."""
    if sys.platform != "linux" or linux.CLONE is None:
        return False
    code = (
        "import os; from tests.forks import attributes, linux; attributes.read(); attributes.unchangeable(); "
        "linux.show(['a'], {}); linux.fork_sibling() or os._exit(0)"
    )
    waiting = f"import os, sys; os.spawnl(os.P_WAIT, sys.executable, sys.executable, '-Sc', {code!r}); os.wait()"
    return subprocess.run([sys.executable, "-Sc", waiting], cwd=ROOT, capture_output=True).returncode == 0


class Pool:
    def __init__(self):
        self._environment = None
        self._servers = None
        self._accepts = None
        if sys.platform == "linux":
            client.install(self._choose)

    @contextlib.contextmanager
    def forking(self, accepts):
        """Within the block, fork the programs for which ``accepts(program)`` is true. None stands for no program."""
        if self._environment is None:  # The collection has set its variables by now, and no test has changed any.
            self._environment = os.environ | ONE_THREAD
        before, self._accepts = self._accepts, accepts
        try:
            yield
        finally:
            self._accepts = before

    def start(self):
        """Start the servers unless they run, and wait for their imports. If those fail, all starts are cold."""
        if self._servers is not None:
            return
        self._servers = []
        with self.forking(None):
            started = [self._start_server() for _ in range(SERVERS if is_supported() else 0)]
        for process, requests in started:
            if requests.recv(16):
                self._servers.append((process, requests))
            else:  # An exception would end the whole session. The tests of the forks fail instead.
                requests.close()
                print(f"a fork server has ended with code {process.wait()}", file=sys.stderr)

    def _start_server(self):
        ours, theirs = server.channel()
        with theirs:
            command = [sys.executable, "-m", server.__name__]
            return subprocess.Popen(command, stdin=theirs, cwd=ROOT, env=self._environment), ours

    def _choose(self, program):
        if self._accepts is None or not self._accepts(program):
            raise client.Cold("the test")
        if threading.current_thread() is threading.main_thread():  # Forks belong to the thread that starts the servers.
            self.start()
        if not self._servers:
            raise client.Cold("there is no server")
        self._servers.append(self._servers.pop(0))
        return self._servers[0][1]

    def close(self):
        for process, requests in self._servers or []:
            requests.close()
            process.kill()
            process.wait()
