"""A forked start must look like a cold one, from inside and from outside."""

import json
import os
import resource
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from ...forks import LATE_SITE, linux, pool
from ...forks.client import LOG, cold_starts
from .. import leaks
from ..harness import LEAVE, Swarm, place, small_manifest, text_folder, until

pytestmark = pytest.mark.slow

IS_FORK = "'libtorch' in open('/proc/self/maps').read()"
CATCH_SIGINT = "signal.signal(signal.SIGINT, signal.default_int_handler)"
"""A shell's background jobs ignore SIGINT, and so do their children."""
LOOK = f"""
import json, os, resource, signal, sys, tempfile
from tests.forks import linux
status = dict(line.split(":", 1) for line in open("/proc/self/status"))
print(json.dumps({{
    "is_fork": {IS_FORK},
    "proc": [open(f"/proc/self/{{name}}", errors="replace").read() for name in ("cmdline", "environ", "oom_score_adj")],
    "status": [status[name] for name in ("PPid", "Umask", "SigBlk", "SigIgn", "Threads", "Cpus_allowed")],
    "leads": [os.getsid(0) == os.getpid(), os.getpgrp() == os.getpid()],
    "inherited": [fd for fd in range(300) if os.path.exists(f"/proc/self/fd/{{fd}}") and os.get_inheritable(fd)],
    "others": [os.getcwd(), os.nice(0), resource.getrlimit(resource.RLIMIT_NOFILE), linux.death_signal()],
    "python": [sys.argv, sys.orig_argv, sys.path, __name__, tempfile.gettempdir(), dict(os.environ)],
    "streams": [(s.name, s.encoding, s.errors, s.line_buffering, s.seekable()) for s in (sys.stdout, sys.stderr)],
    "visible": [name in sys.modules for name in ("torch", "transformers", "atoll")],
    "own_network": os.readlink("/proc/self/ns/net") != os.readlink(f"/proc/{{os.getppid()}}/ns/net"),
}}))
"""


@pytest.fixture(autouse=True)
def forks_are_used(request):
    if request.config.getoption("--cold") or not pool.is_supported():
        pytest.skip("nothing is forked")


def output(code, *arguments, **options):
    return subprocess.run([sys.executable, "-c", code, *arguments], capture_output=True, text=True, **options)


def prepare():
    os.nice(3)
    resource.setrlimit(resource.RLIMIT_NOFILE, (500, 600))
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    linux.set_death_signal(signal.SIGTERM)
    linux._libc.unshare(0x40000000)  # a new network namespace, if this user may


@pytest.mark.parametrize("preexec_fn", [None, prepare])
@pytest.mark.parametrize("options", [{}, {"start_new_session": True, "umask": 0o27}, {"process_group": 0}])
def test_a_fork_inherits_what_a_new_program_would(tmp_path, options, preexec_fn):
    environment = os.environ | {"TMPDIR": str(tmp_path), "WORD": "é=\udcff", "PYTHONIOENCODING": "ascii"}
    environment["PYTHONPATH"] = str(tmp_path)
    with (tmp_path / "passed").open("w") as passed:
        options = options | {"env": environment, "cwd": pool.ROOT, "pass_fds": [passed.fileno()]}
        fork = json.loads(output(LOOK, "a b", preexec_fn=preexec_fn, **options).stdout)
        with cold_starts():
            cold = json.loads(output(LOOK, "a b", preexec_fn=preexec_fn, **options).stdout)
    assert (fork.pop("is_fork"), cold.pop("is_fork")) == (True, False)
    assert fork == cold


@pytest.mark.parametrize(
    ("code", "expected", "words"),
    [
        ("import atexit, sys; atexit.register(print, 'bye', file=sys.stderr); sys.exit(7)", 7, "bye"),
        ("1 / 0", 1, "ZeroDivisionError"),
        (f"import signal; {CATCH_SIGINT}; signal.raise_signal(signal.SIGINT)", -signal.SIGINT, "KeyboardInterrupt"),
        ("import signal, threading; signal.pthread_kill(threading.get_ident(), 15)", -signal.SIGTERM, ""),
    ],
)
def test_a_fork_ends_like_a_new_program(code, expected, words):
    done = output(f"assert {IS_FORK}; {code}")
    assert done.returncode == expected
    assert words in done.stderr


@pytest.mark.parametrize("target", ["plain", "package", "package.inner", "missing"])
def test_a_module_runs_in_a_fork_as_in_a_new_program(tmp_path, target):
    (tmp_path / "package").mkdir()
    for name in ("plain", "package/__init__", "package/__main__", "package/inner"):
        (tmp_path / f"{name}.py").write_text(f"import sys; print(__name__); print({IS_FORK}, file=sys.stderr)")

    def run():
        return subprocess.run([sys.executable, "-m", target], cwd=tmp_path, capture_output=True, text=True)

    fork = run()
    with cold_starts():
        cold = run()
    assert (fork.returncode, fork.stdout) == (cold.returncode, cold.stdout)
    assert fork.stderr == cold.stderr.replace("False", "True")
    assert "False" not in fork.stderr


def test_the_child_of_a_fork_is_a_fork_and_dies_with_it():
    child = (
        "import os, time; from atoll.protocol.base.child_process import die_with_parent; die_with_parent(); "
        f"print(os.getpid(), {IS_FORK}, flush=True); time.sleep(600)"
    )
    command = [sys.executable, "-c", f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}])"]
    mark = f"forks-{os.getpid()}"
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | {leaks.MARK: mark}) as parent:
        try:
            pid, is_fork = parent.stdout.readline().split()
            assert (list(leaks.below(parent.pid)), is_fork) == ([int(pid)], "True")
            assert set(leaks.marked(mark)) == {parent.pid, int(pid)}
            children = [Path(f"/proc/{one}/task/{one}/children").read_text() for one in (parent.pid, pid)]
            descendants = " ".join(children).split()
            assert len(descendants) == 3
        finally:
            parent.kill()
    until("the end of the child and of the servers", lambda: not any(map(leaks.alive, descendants)), LEAVE)


def test_the_variables_of_the_harness_allow_forks(tmp_path):
    """Otherwise all tests would still pass, only slowly."""
    with place(tmp_path) as here:
        others = dict.fromkeys(("HF_HOME", "ATOLL_CACHE", "TORCHINDUCTOR_CACHE_DIR"), str(tmp_path))
        assert output(f"print({IS_FORK})", env=here.environment() | others).stdout == "True\n"


def test_the_variables_that_atoll_sets_allow_its_trainer_to_be_a_fork(tmp_path, monkeypatch):
    monkeypatch.setenv(LOG, str(tmp_path / "starts"))
    with place(tmp_path) as here:
        Swarm(here, small_manifest(text_folder(tmp_path / "text"))).start("node").wait_for("trainer")
    starts = (tmp_path / "starts").read_text().splitlines()
    assert [line.partition(":")[0] for line in starts if "trainer.child" in line] == ["fork"]


def test_forks_differ_in_their_random_numbers_and_hashes():
    code = "import numpy, random, torch; print(hash('a'), random.random(), numpy.random.rand(), torch.initial_seed())"
    hashes, *numbers = zip(*(output(code).stdout.split() for _ in range(pool.SERVERS + 1)), strict=True)
    assert len(set(hashes)) == (1 if os.environ.get("PYTHONHASHSEED", "").isdigit() else pool.SERVERS)
    assert [len(set(drawn)) for drawn in numbers] == [pool.SERVERS + 1] * 3


@pytest.mark.parametrize("name", ["OMP_NUM_THREADS", "PYTHONHASHSEED", "ATOLL_TEST_DAY"])
def test_a_variable_that_is_read_at_import_gives_a_cold_start(name):
    assert output(f"print({IS_FORK})", env=os.environ | {name: "3"}).stdout == "False\n"


@pytest.mark.parametrize(
    ("folder", "module", "expected"),
    [
        ("a", "mine", "True\n"),
        ("a", "numpy", "False\n"),
        ("a", "sitecustomize", "ran\nFalse\n"),
        (LATE_SITE, "sitecustomize", "ran\nTrue\n"),
    ],
)
def test_a_search_path_gives_a_cold_start_if_it_would_change_the_imports(tmp_path, folder, module, expected):
    (tmp_path / folder).mkdir()
    (tmp_path / folder / f"{module}.py").write_text("print('ran')")
    assert output(f"print({IS_FORK})", env=os.environ | {"PYTHONPATH": str(tmp_path / folder)}).stdout == expected


def test_starts_are_cold_if_the_servers_cannot_load_the_libraries(tmp_path, monkeypatch, capfd):
    (tmp_path / "atoll.py").write_text("raise SystemExit(3)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with cold_starts():  # This restores the session's own pool afterwards.
        broken = pool.Pool()
        with broken.forking(lambda program: True):
            assert output(f"print({IS_FORK})").stdout == "False\n"
    assert "a fork server has ended with code 3" in capfd.readouterr().err


def test_a_child_that_may_outlive_its_thread_starts_cold():
    with ThreadPoolExecutor() as threads:
        started = threads.submit(subprocess.Popen, [sys.executable, "-c", f"exit({IS_FORK})"])
        assert started.result().wait() == 0
