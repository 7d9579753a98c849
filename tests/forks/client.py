"""Makes ``subprocess.Popen`` ask a server for a fork. Whatever a fork cannot imitate starts cold, as without this."""

import contextlib
import json
import os
import socket
import subprocess
import sys
import threading
from collections import namedtuple

from . import attributes, linux, program

LOG = "TEST_STARTS_LOG"
"""The variable that names a file with a line for each start: whether it was a fork, or why not."""
PYTHON = sys.executable

Start = namedtuple(
    "Start",
    "words executables close_fds kept cwd env stdin our_stdin our_stdout stdout our_stderr stderr our_error_pipe "
    "error_pipe restore_signals is_new_session group gid groups uid umask preexec_fn",
)
"""The arguments of ``_posixsubprocess.fork_exec`` that all supported Pythons have."""

_cold_start = subprocess._fork_exec


class Cold(Exception):
    """The reason why a process cannot be a fork."""


@contextlib.contextmanager
def cold_starts():
    """Start the processes of this block afresh, in a test whose other processes are forks."""
    before, subprocess._fork_exec = subprocess._fork_exec, _cold_start
    try:
        yield
    finally:
        subprocess._fork_exec = before


def install(choose_server):
    """Send this process's starts to the socket that ``choose_server(program)`` returns. It may raise :class:`Cold`."""
    owner = os.getpid()

    def fork_exec(*arguments):
        start = Start(*arguments[: len(Start._fields)])
        words = _python_words(start)
        if words is None or os.getpid() != owner:
            return _cold_start(*arguments)
        try:
            _check(start, words)
            server = choose_server(program.parse(words[1:]))
            if start.preexec_fn is not None:
                return _start_prepared(server, start, words, arguments[len(start) :])
            return _request(server, start, words)
        except Cold as reason:
            _log(f"cold ({reason})", words)
            return _cold_start(*arguments)

    subprocess._fork_exec = fork_exec
    subprocess._USE_POSIX_SPAWN = False


def _python_words(start):
    """Return the command line if it runs this interpreter, directly or by the first line of a script."""
    words = [os.fsdecode(word) for word in start.words]
    if list(start.executables) != [os.fsencode(words[0])]:
        return None
    if words[0] == PYTHON:
        return words
    if os.path.isabs(words[0]) and os.access(words[0], os.X_OK):
        with contextlib.suppress(OSError), open(words[0], "rb") as file:
            if file.readline(4096) == os.fsencode(f"#!{PYTHON}\n"):
                return [PYTHON, *words]
    return None


def _check(start, words):
    if program.parse(words[1:]) is None or any("\0" in word for word in words):
        raise Cold("the command line")
    if not start.close_fds or (start.gid, start.groups, start.uid) != (None, None, None):
        raise Cold("the options of Popen")
    # Linux sends the parent-death signal when the starting thread ends, but a fork belongs to the main thread.
    if threading.current_thread() is not threading.main_thread() and not _is_in(subprocess.run):
        raise Cold("it may outlive the thread that starts it")


def _is_in(function):
    frame = sys._getframe()
    while frame is not None and frame.f_code is not function.__code__:
        frame = frame.f_back
    return frame is not None


def _start_prepared(server, start, words, more):
    """Let a real child run ``preexec_fn``, and ask for a fork like itself. If there is none, it goes on to ``exec``."""
    reading, writing = os.pipe()

    def prepare():
        start.preexec_fn()
        done = start._replace(stdin=-1, stdout=-1, stderr=-1, cwd=None, umask=-1, group=-1)
        try:
            os.write(writing, b"%d" % _request(server, done, words, is_prepared=True))
        except Cold as reason:
            _log(f"cold ({reason})", words)
        else:
            os._exit(0)

    with open(reading, "rb") as answer:
        with open(writing, "wb"):
            child = _cold_start(*start._replace(preexec_fn=prepare), *more)
        fork = answer.read()
    if not fork:
        return child
    os.waitpid(child, 0)
    return int(fork)


def _describe(start, words, is_prepared):
    wanted, unchangeable = attributes.read(), attributes.unchangeable()
    wanted["is_new_session"] = bool(start.is_new_session)
    if is_prepared:
        wanted["death_signal"] = linux.death_signal()
        wanted["is_new_session"] = os.getsid(0) == os.getpid()
        if os.getpgrp() == os.getpid():
            wanted["group"] = 0
    if wanted["is_new_session"]:
        del unchangeable["session"]
    if start.group >= 0:
        wanted["group"] = start.group
    if start.umask >= 0:
        wanted["umask"] = start.umask
    environment = dict(os.environ if start.env is None else (os.fsdecode(entry).split("=", 1) for entry in start.env))
    return {"words": words, "environment": environment, "attributes": wanted, "unchangeable": unchangeable}


def _request(server, start, words, *, is_prepared=False):
    """Return the id of a fork that is ready to run the command line."""
    streams = (start.stdin, start.stdout, start.stderr)
    descriptors = {number: number if source < 0 else source for number, source in enumerate(streams)}
    descriptors |= {number: number for number in start.kept if number > 2 and number != start.error_pipe}
    request = _describe(start, words, is_prepared) | {"descriptors": list(descriptors)}
    try:
        if not all(os.get_inheritable(number) for number, source in enumerate(streams) if source < 0):
            raise Cold("a standard stream is closed")
        ours, theirs = socket.socketpair()
        with ours:
            ours.settimeout(None)
            with theirs, _opened(start.cwd or ".", os.O_PATH | os.O_DIRECTORY) as folder:  # noqa: SIM117
                with _opened(attributes.NETWORK, os.O_RDONLY) as network:
                    sent = [theirs.fileno(), folder, network, *descriptors.values()]
                    socket.send_fds(server, [json.dumps(request).encode()], sent)
            with ours.makefile("rb") as stream:
                pid, refusal = json.loads(stream.read() or '[0, "the server has ended"]')
    except OSError as error:
        raise Cold(error) from None
    if refusal is not None:
        if pid and not is_prepared:
            os.waitpid(pid, 0)
        raise Cold(refusal)
    _log("fork", words)
    return pid


@contextlib.contextmanager
def _opened(path, flags):
    descriptor = os.open(path, flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _log(how, words):
    if LOG in os.environ:
        with contextlib.suppress(OSError), open(os.environ[LOG], "a", errors="replace") as file:
            print(f"{how}: {' '.join(words[1:])[:80]!r}", file=file)
