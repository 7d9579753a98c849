"""The package that is blamed for a failed import."""

import importlib
import socket
import subprocess
import sys

import pytest

from atoll.__main__ import _defect
from atoll.protocol.base.child_process import exit_text
from atoll.protocol.base.failed_imports import explain_failed_import

MISFIT = "raise RuntimeError('operator torchvision::nms does not exist')"
HIDING = """
try:
    import {package}
except Exception as error:
    raise ModuleNotFoundError("Could not import module 'LlamaConfig'") from error
"""


@pytest.fixture
def failure(tmp_path, monkeypatch):
    def of(package, source):
        (tmp_path / f"{package}.py").write_text(source)
        (tmp_path / "hiding.py").write_text(HIDING.format(package=package))
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.delitem(sys.modules, package, raising=False)
        with pytest.raises(ImportError) as raised:
            importlib.import_module("hiding")
        return raised.value

    return of


@pytest.mark.parametrize(
    ("package", "source", "words"),
    [
        ("torchvision", MISFIT, ["package torchvision", "torchvision::nms", "not be built for torch", "uninstall it"]),
        ("native", "raise OSError('libx.so: cannot open')", ["package native", "libx.so", "reinstall it"]),
        ("needy", "import absent_module", ["absent_module, which needy imports, is not installed"]),
    ],
)
def test_a_command_names_the_real_cause(failure, capsys, package, source, words):
    assert _defect(failure(package, source), None) == 7
    message = capsys.readouterr().err
    assert all(word in message for word in words), message
    assert "defect" not in message


@pytest.mark.parametrize("module", ["atoll.absent", "json.absent"])
def test_atolls_own_mistake_stays_a_defect(module):
    with pytest.raises(ImportError) as raised:
        importlib.import_module(module)
    assert explain_failed_import(raised.value) is None
    assert explain_failed_import(ValueError("no import")) is None


def test_a_childs_last_words_name_the_real_cause(failure, tmp_path):
    failure("torchvision", MISFIT)
    program = "from atoll.protocol.base.child_process import Parent\nParent()\nimport hiding"
    ours, theirs = socket.socketpair()
    with ours, theirs:
        words = [sys.executable, "-c", program, str(theirs.fileno())]
        done = subprocess.run(
            words, cwd=tmp_path, capture_output=True, text=True, stdin=theirs, pass_fds=[theirs.fileno()]
        )
    assert "torchvision::nms" in exit_text(done.returncode, done.stderr.strip())
