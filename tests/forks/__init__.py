"""Starts Python processes by forking one that has the libraries loaded. See docs/dev/testing.md#forked-starts.

- ``client`` replaces the system call behind ``subprocess.Popen``, so neither the tests nor atoll know of it.
- ``server`` answers each request with a fork, which becomes a child of the process that asked.
- ``attributes`` gives that fork what a new program would have inherited, and ``program`` runs its command line.
- ``libraries`` loads the libraries, and hides torch until a program imports it.
- ``pool`` holds the servers of one pytest process.

Whatever a fork cannot imitate starts cold, such as a process with another ``OMP_NUM_THREADS``, user or memory limit, or
with a ``sitecustomize``. One that also works after the imports belongs in a folder that ``LATE_SITE`` names. The forks
of one server share a hash seed, so starts alternate between two servers.

These modules import only the standard library, and ``linux`` has the system calls.
"""

SERVER_TITLE = "fork server of the tests"
"""The command line that the server of a fork shows."""
LATE_SITE = "site-after-imports"
"""The name of a folder in ``PYTHONPATH`` whose ``sitecustomize`` also works after the libraries have loaded."""
