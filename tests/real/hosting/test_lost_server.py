"""A run with tickets loses its first server for good, and goes on with the commands that atoll prints."""

import json
import shlex
import shutil
import signal
import subprocess
import sys
import time
from functools import partial

import pytest
from bench.support.network import Unavailable, enter

from atoll.protocol.wire.private_link import split_link, view_token
from tests.support.hosting import corpus, small_run

from ..harness import LEAVE, START, Process, place, silence
from ..namespaces import Internet
from .onlooker import FETCH, commit_together, printed

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs network namespaces"),
]

TEXTS = {"description": "A model for sailors", "contact": "me@example.org", "install": "https://example.org/atoll.zip"}
FALSE_ALARMS = "(hostile)", "rewind", "cannot serve", "could not be used", "address was", "stays in the", "Traceback"


def test_the_first_invitation_outlives_the_first_server(tmp_path, monkeypatch):
    try:
        with Internet(["public"] * 3 + ["symmetric"] * 2) as internet, place(tmp_path) as here:
            scenario(tmp_path, internet, here, monkeypatch.chdir)
    except Unavailable as error:
        pytest.skip(str(error))


def scenario(tmp_path, internet, here, chdir):
    def start(host, name, *words):
        chdir(tmp_path if name == "first" else "/")  # Only the first server finds the data under the manifest's path.
        return Process(here, name, [*words, "--state", str(tmp_path / name)], network=internet.names[host])

    def serve(host, name, *words):
        return start(host, name, "host", *words, "--verbose", "--public-name", internet.addresses[host])

    def volunteer(host, name, join):
        return start(host, name, *shlex.split(join)[1:], "--name", name, "--device", "cpu", "--threads", "1")

    def outside(*words):
        entering, env = partial(enter, internet.names[3]), here.environment()
        return subprocess.run(
            words, capture_output=True, text=True, env=env, cwd=tmp_path, preexec_fn=entering, timeout=START
        )

    def owner(*words):
        done = outside(sys.executable, "-m", *words)
        print(" ".join(words[:3]), done.stdout, done.stderr, sep="\n")
        assert done.returncode == 0
        return done.stdout

    def page(server, condition):
        def shown():
            run = json.loads(outside(sys.executable, "-c", FETCH, f"{url.rstrip('/')}/api/run", *token).stdout or "{}")
            return run if run and condition(run) else time.sleep(0.5)

        url, secret = split_link(printed(server, "http://")[0])
        token = (
            [view_token(secret)] if secret else []
        )  # A further server's page is private until it has the invitation.
        return server.wait("its page", shown)

    def lose(host, server):
        subprocess.run(["ip", "-n", internet.names[host], "link", "set", "eth0", "down"], check=True)
        server.signal(signal.SIGKILL)

    def stop(*processes):
        for process in processes:
            process.signal(signal.SIGTERM)
        assert [process.ended(2 * LEAVE) for process in processes] == [0] * len(processes)

    texts = [f"--{name}={text}" for name, text in TEXTS.items()]
    corpus(tmp_path / "corpus")
    first = serve(
        0, "first", *small_run(), "--data", "/proc/self/cwd/corpus", "--admit=ticket", "--no-observer", *texts
    )
    issue = printed(first, "atoll ticket issue")
    shutil.copy(first.state / "owner.key", tmp_path)
    invitation = owner(*issue, "--uses", "20").strip()
    owner("atoll", "run", "set", issue[3], "inner.lr=0.01", "--yes")
    stop(first)
    assert first.all("exit")[-1]["finished"] is False
    first = serve(0, "first", "--invitation", invitation)
    alone = page(first, lambda run: run["join"])
    assert "GPU" not in alone["about"]["hardware"]
    ada, bob = volunteer(3, "ada", alone["join"]), volunteer(4, "bob", alone["join"])
    commit_together([ada, bob])

    second = serve(1, "second", "--join", invitation, "--every", "20")
    waiting = page(second, lambda run: "once the organiser has signed" in run["next_round"])
    assert (waiting["about"]["description"], waiting["join"]) == (TEXTS["description"], None)
    time.sleep(3 * silence())  # An archive raises an alarm after two failure timeouts.
    owner(*printed(second, "atoll run set"), "--yes")
    began = time.time()
    copy = page(second, lambda run: run["join"] and run["outer_step"] and run["leaderboard_complete"])
    print(f"the second page was complete {time.time() - began:.0f} s after the signature")
    same = "description", "contact", "install", "hardware"
    assert [copy["about"][name] for name in same] == [alone["about"][name] for name in same]
    published = page(first, lambda run: second.peer in run["join"])["join"]
    second.wait("the data", lambda: "has downloaded the run's data" in second.err.read_text())

    lose(0, first)
    bob.signal(signal.SIGKILL)
    began = time.time()
    page(second, lambda run: run["nodes"] == 1)
    print(f"the page stopped counting a killed node after {time.time() - began:.0f} s")
    eve = volunteer(4, "eve", published)
    print(f"a newcomer's commit after {commit_together([ada, eve]):.0f} s")
    stop(eve)
    owner(*printed(second, "atoll run set", is_warning=True), "--yes")
    remaining = page(second, lambda run: first.peer not in run["join"])["join"]
    assert first.peer not in (second.state / "address").read_text()

    third = serve(2, "third", "--join", shlex.split(remaining)[2], "--no-observer")
    owner(*printed(third, "atoll run set"), "--yes")
    third.wait("the data", lambda: "has downloaded the run's data" in third.err.read_text())
    kim = volunteer(4, "kim", published)
    commit_together([ada, kim])
    stop(kim)
    last = page(third, lambda run: run["join"] and run["restorable"] and run["leaderboard_complete"])
    assert (last["about"]["contact"], first.peer in last["join"]) == (TEXTS["contact"], False)

    lose(1, second)
    mallory = volunteer(4, "mallory", last["join"])
    print(f"a newcomer's commit at the third server after {commit_together([ada, mallory]):.0f} s")
    owner("atoll", "run", "ban", f"@{third.state / 'address'}", "mallory", "--close", "--yes")
    assert mallory.ended(START) == 4
    closed = page(third, lambda run: run["about"]["invitation"] == "full" and "mallory" in run["phases"][-1]["summary"])
    print(*(phase["summary"] for phase in closed["phases"]), sep="\n")
    assert ada.code is None
    assert "the server can rewind the run" in owner("atoll", "status", shlex.split(last["join"])[2])
    for process in (first, second, third, ada, eve, kim):
        said = process.out.read_text() + process.err.read_text()
        assert [word for word in FALSE_ALARMS if word in said] == [], said
