"""Reads what servers print and show, and waits for volunteers."""

import os
import re
import shlex
import time

FETCH = """import sys, urllib.request as r
request = r.Request(sys.argv[1], headers={"Authorization": f"Bearer {token}" for token in sys.argv[2:]})
print(r.build_opener(r.ProxyHandler({})).open(request).read().decode())"""
"""A program that prints the body of a URL. A second argument is the token of a private page."""


def printed(process, beginning, *, is_warning=False):
    """Wait for the indented line that begins so, and return its words."""
    pattern = rf"^    ({beginning}.*)\n"
    file = process.err if is_warning else process.out
    found = process.wait(beginning, lambda: re.search(pattern, file.read_text(), re.MULTILINE))
    return shlex.split(found[1])


def commit_together(nodes):
    """Wait for a commit with work of all these nodes that is made from now on."""
    began = time.time()

    def found():
        assert all(node.code is None for node in nodes), "\n".join(node.story() for node in nodes)
        commits = [event for event in nodes[0].all("commit", averaged=True) if event["t"] > began + 2]
        return any(all(event["contributors"].get(node.peer) for node in nodes) for event in commits)

    for node in nodes:  # Trainers would otherwise take the cores from the processes that are starting.
        node.wait_for("start")
        os.setpriority(os.PRIO_PROCESS, node.trainer(), 10)
    nodes[0].wait(f"a commit of {[node.name for node in nodes]}", found)
    return time.time() - began
