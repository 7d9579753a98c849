"""``ATOLL_DEBUG=1`` reaches the children, and shows no secret."""

import os
import subprocess
import sys

import pytest

from atoll.protocol.base.processes import DEBUG_OUTPUT, debug_output
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.ticket import LATEST, Invitation

PARENT = """
import asyncio
from atoll.protocol.base.child_process import BlockingChild, ChildProcess, call

async def start():
    child = await ChildProcess.start("talker")
    print(await child.wait())
    await child.close()

asyncio.run(start())
print(BlockingChild("talker").wait(100))
print(call("talker", kind=int))
"""
CHILD = """
import logging, atoll
logging.getLogger("atoll.talker").debug("from a child")
logging.getLogger("httpx").debug("from a library")
print("[null, 7]")
"""


def run(program, *arguments, **variables):
    words = [sys.executable, "-c", program, *arguments]
    return subprocess.run(words, env=os.environ | variables, capture_output=True, text=True, check=True)


@pytest.mark.slow
def test_children_log_to_the_terminal_and_not_into_the_output_that_explains_their_end(tmp_path):
    (tmp_path / "talker.py").write_text(CHILD)
    path = os.pathsep.join([str(tmp_path), *sys.path])
    done = run(PARENT, ATOLL_DEBUG="1", PYTHONPATH=path)
    assert done.stdout.splitlines() == ["(0, '')", "(0, '')", "7"]
    assert done.stderr.count("from a child") == 3
    assert "from a library" not in done.stderr


def test_zero_switches_it_off():
    assert run(CHILD, ATOLL_DEBUG="0").stderr == ""


def test_secrets_and_control_characters_are_removed():
    owner = Ed25519Signer.from_seed(bytes(32))
    invitation = Invitation.issue(bytes(32), owner, [owner.peer_id], uses=1, expires=LATEST)
    address = RunAddress(bytes(32), [f"/ip4/127.0.0.1/tcp/9/p2p/{owner.peer_id}"], invitation).with_secret()
    texts = [address, "tgram://hush/1", "https://example.org/hush", "hf_" + "hush" * 8, "hush-hush", "\x1b[2J\nend"]
    program = (
        "import logging, sys, atoll; logging.basicConfig(); text = ' '.join(sys.argv[1:]); "
        "logging.getLogger('atoll.x').debug('%s', text, exc_info=ValueError(text))"
    )
    _, line = run(program, *texts, ATOLL_DEBUG="1", WANDB_API_KEY="hush-hush").stderr.splitlines()
    assert owner.peer_id in line
    for hidden in ("hush", "\x1b", address.partition("+")[2][:30]):
        assert hidden not in line


def test_a_descriptor_that_now_belongs_to_another_file_is_not_used(tmp_path, monkeypatch):
    with (tmp_path / "weights").open("w") as file:
        monkeypatch.setenv(DEBUG_OUTPUT, f"{file.fileno()}:1:1")
        assert debug_output() is None
