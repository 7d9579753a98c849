"""A process with the libraries loaded, which answers each request with a fork that is a child of its own parent.

The process that asked can therefore wait for the fork, signal it and take it along when it dies, as with any child.
Each fork first leaves a copy of itself as its own server, so its children start in the same way.
"""

import contextlib
import fcntl
import gc
import json
import os
import signal
import socket
import sys
import time

from . import SERVER_TITLE, attributes, client, libraries, linux, program

MAX_REQUEST = 1 << 18
MAX_DESCRIPTORS = 253
OWN_DESCRIPTORS = 200
"""The least number of a fork's channel to its server, which leaves the low ones to the program."""


def channel():
    return socket.socketpair(type=socket.SOCK_SEQPACKET)


def main():
    """Serve the socket on standard input. Only a fork returns from this, when its program has ended."""
    signal.pthread_sigmask(signal.SIG_BLOCK, attributes.CATCHABLE)  # Ctrl-C reaches the whole process group.
    requests = socket.socket(fileno=os.dup(0))
    del sys.path[0]
    gc.disable()
    libraries.load()
    gc.freeze()  # A collection in a fork would copy every page.
    if len(os.listdir("/proc/self/task")) > 1:
        sys.exit("a library has started a thread, which forks would lack; add it to HEAVY in tests/forks/libraries.py")
    for name in [name for name in sys.modules if name.partition(".")[0] == "tests"]:
        del sys.modules[name]
    requests.send(b"ready")
    while True:
        request, reply = _serve(requests)
        parent = os.getpid()
        ours, requests = channel()
        if os.fork():
            break
        ours.close()
        reply.close()
        _become_server(parent, requests)
    requests.close()
    with ours:
        own_server = socket.socket(fileno=fcntl.fcntl(ours, fcntl.F_DUPFD_CLOEXEC, OWN_DESCRIPTORS))
    client.install(lambda _: own_server)
    program.open_streams()
    libraries.renew()
    gc.enable()
    _answer(reply, os.getpid(), None)
    attributes.adopt_signals(request["attributes"])
    try:
        program.run(request["words"])
    finally:
        own_server.detach()


def _serve(requests):
    """Answer requests until the channel closes. Each fork returns, with its request and the socket for its answer."""
    while True:
        message, descriptors, *_ = socket.recv_fds(requests, MAX_REQUEST, MAX_DESCRIPTORS)
        if not message:
            os._exit(0)
        request, reply = json.loads(message), socket.socket(fileno=descriptors[0])
        conflicts = libraries.conflicts(request["environment"])
        conflicts += [name for name, _ in request["unchangeable"].items() - attributes.unchangeable().items()]
        if conflicts:
            _answer(reply, 0, f"another {', '.join(conflicts)}")
        elif linux.fork_sibling() == 0:
            requests.close()
            return request, _adopt(request, reply, *descriptors[1:])
        reply.close()
        for descriptor in descriptors[1:]:
            os.close(descriptor)


def _adopt(request, reply, folder, network, *inherited):
    """Turn this fork into the process that was asked for, and return the socket ``reply`` under a new number."""
    descriptors = dict(zip(request["descriptors"], inherited, strict=True))
    spare = max(OWN_DESCRIPTORS, *descriptors) + 1
    try:
        attributes.adopt(request["attributes"], folder, network)
        linux.show(request["words"], request["environment"])
        attributes.keep_only(descriptors | {spare: reply.fileno()})
    except (OSError, ValueError) as error:
        _answer(reply, os.getpid(), str(error))
        os._exit(1)
    reply.detach()
    os.environ.clear()
    os.environ.update(request["environment"])
    time.tzset()
    return socket.socket(fileno=spare)


def _become_server(parent, requests):
    """Let go of the program's descriptors, whose readers wait for their end, and never outlive the program."""
    linux.set_death_signal(signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(0)
    nothing = os.open(os.devnull, os.O_RDWR)
    attributes.keep_only({0: nothing, 1: nothing, 2: nothing, requests.fileno(): requests.fileno()})
    linux.show([SERVER_TITLE], os.environ)


def _answer(reply, pid, refusal):
    with reply, contextlib.suppress(OSError):
        reply.sendall(json.dumps([pid, refusal]).encode())
        reply.shutdown(socket.SHUT_WR)


if __name__ == "__main__":
    main()
