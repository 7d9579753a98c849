"""What a command prints to: nobody, a terminal that has gone, an encoding that lacks letters."""

import contextlib
import io
import os
import shlex
import subprocess
import sys
import time

import pytest

from atoll import streams

from ..support.locales import ASCII_LOCALE

pytestmark = pytest.mark.cold


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [("--version >&-", 0, ""), ("node nowhere 2>&-", 4, ""), ("node nowhere <&- >&-", 4, "atoll: error: ")],
)
def test_a_closed_descriptor_changes_nothing_else(arguments: str, code: int, said: str) -> None:
    script = f"{shlex.quote(sys.executable)} -m atoll {arguments}"
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (code, "")
    assert done.stderr.startswith(said)
    assert done.stderr.count("\n") == (1 if said else 0)


def test_a_closed_terminal_is_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    shown, terminal = os.openpty()
    with os.fdopen(terminal, "w") as file:
        monkeypatch.setattr(sys, "stdout", file)
        streams.be_lenient()
        print("heard", flush=True)
        assert os.read(shown, 100).split() == [b"heard"]
        os.close(shown)
        with pytest.raises(OSError, match="Input/output"):
            os.write(terminal, b"x")
        print("not heard", flush=True)
        assert sys.stdout.isatty() or sys.stdout.fileno() == terminal


SERVICE = """
import os, sys
from atoll import streams
patience, blocking = map(int, sys.argv[1:])
streams.PATIENCE = patience
os.set_blocking(1, bool(blocking))
streams.be_lenient(unhurried=True)
for _ in range(3000):
    print("x" * 999)
print("all said", file=sys.stderr)
streams.flush()
streams.flush()
"""


@pytest.mark.slow_after(1)
@pytest.mark.long_after(4)
@pytest.mark.parametrize("read", [True, False])
@pytest.mark.parametrize("terminal", [True, False])
@pytest.mark.parametrize("blocking", [True, False])
def test_a_service_waits_for_no_reader(read: bool, terminal: bool, blocking: bool) -> None:
    shown, written = os.openpty() if terminal else os.pipe()
    patience = 60 if read else 1  # on a busy machine the last megabyte takes its time
    service = subprocess.Popen(
        [sys.executable, "-c", SERVICE, str(patience), str(int(blocking))], stdout=written, stderr=subprocess.PIPE
    )
    os.close(written)
    if read:  # faster than it writes, or not: what does not fit is left out in whole pieces
        text = b""
        with contextlib.suppress(OSError):  # a terminal's way to say that nobody writes any more
            while piece := os.read(shown, 1 << 16):
                text += piece
        assert len(text) >= streams.ROOM - 1000
        assert set(text.split()) == {b"x" * 999}
    began = time.monotonic()
    _, said = service.communicate(timeout=60)
    os.close(shown)
    assert service.returncode == 0
    assert said == b"all said\n"
    assert time.monotonic() - began < 30


def test_letters_that_the_encoding_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    raw = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(raw, "latin-1"))
    streams.be_lenient()
    print("caf\xe9 … \udce9", flush=True)
    assert raw.getvalue() == b"caf\xe9 ? ?\n"


@pytest.mark.parametrize("unhurried", [False, True])
def test_an_ascii_locale_replaces_characters_and_keeps_file_names(unhurried):
    script = (
        f"import sys; from atoll import streams; streams.be_lenient(unhurried={unhurried});"
        r"print('Zo\xeb \u65e5\ud800', sys.argv[1]); streams.flush()"
    )
    command = [sys.executable, "-c", script, "café".encode()]
    done = subprocess.run(command, env=os.environ | ASCII_LOCALE, capture_output=True, check=True)
    assert done.stdout == "Zo? ?? café\n".encode()


@pytest.mark.slow
@pytest.mark.parametrize(("arguments", "code"), [(["node", "--help"], 0), (["status", "Zoë".encode()], 4)])
def test_commands_work_in_an_ascii_locale(arguments, code):
    command = [sys.executable, "-m", "atoll", *arguments]
    done = subprocess.run(command, env=os.environ | ASCII_LOCALE, capture_output=True, check=False)
    assert done.returncode == code, done.stderr
