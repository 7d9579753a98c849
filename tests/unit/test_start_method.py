"""How the processes of a program that imports atoll start. tests/real/trainers/test_loader_workers.py trains one."""

import multiprocessing
import subprocess
import sys

import pytest
import torch

import atoll
from atoll.start_method import is_user_program

pytestmark = pytest.mark.cold
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks")


def output_of(program):
    words = [sys.executable, "-W", "error", "-c", f"import multiprocessing, sys, threading\n{program}"]
    return subprocess.check_output(words, text=True).strip()


@on_linux
@pytest.mark.parametrize(
    ("program", "method"),
    [
        ("import atoll", "fork"),
        ("import atoll; multiprocessing.set_start_method('spawn')", "spawn"),
        ("multiprocessing.set_start_method('forkserver'); import atoll", "forkserver"),
        ("sys.platform = 'darwin'; import atoll", "spawn"),
    ],
)
def test_fork_is_the_default_on_linux_and_a_program_may_choose_another_method(program, method):
    assert output_of(f"{program}; print(multiprocessing.get_start_method())") == method


@on_linux
def test_a_program_with_threads_forks_although_warnings_are_errors():
    program = """
import atoll
threading.Thread(target=threading.Event().wait, daemon=True).start()
multiprocessing.Process(target=lambda: print("forked")).start()
"""
    assert output_of(program) == "forked"


@pytest.mark.parametrize(
    ("line", "is_users"),
    [
        ("python train.py", True),
        ("python -m project.train atoll", True),
        ("python /env/bin/atoll node", False),
        ("python -m atoll node", False),
        ("python -m atoll.node.runtime.loop_peer", False),
    ],
)
def test_the_processes_of_atoll_keep_the_default_of_python(monkeypatch, line, is_users):
    words = line.split()
    monkeypatch.setattr(sys, "orig_argv", words)
    monkeypatch.setattr(sys, "argv", ["-m", *words[3:]] if words[1] == "-m" else words[1:])
    assert is_user_program() == is_users


def test_a_worker_that_imports_the_script_does_not_create_the_run_again(monkeypatch, tmp_path):
    monkeypatch.setattr(multiprocessing.current_process(), "_inheriting", True, raising=False)
    with pytest.raises(atoll.AtollError, match=r'atoll\.create_run; .* `if __name__ == "__main__":`'):
        atoll.create_run(torch.nn.Linear(4, 1), tmp_path / "run.toml", key=tmp_path / "owner.key", overwrite=True)
    assert not (tmp_path / "run.toml").exists()
