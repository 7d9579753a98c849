"""The page of a private run in a browser, while the run loses a node, stops, is resumed and gets a new link."""

import shlex
import signal
import sys

import pytest

from tests.support.browser import CHROMIUM, chromium, copied, open_page
from tests.support.hosting import corpus, small_run
from tests.support.slowness import scaled

from ..harness import START, place
from .machines import CPU, Machines, local_ports, stop
from .onlooker import commit_together

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
    pytest.mark.skipif(CHROMIUM is None, reason="needs chromium on the PATH"),
]


def test_the_page_says_why_training_has_stopped_and_its_commands_work(tmp_path):
    def look(page, selector, picture, seconds=60):
        page.wait_for_selector(selector, timeout=1000 * scaled(seconds))
        page.screenshot(path=tmp_path / f"{picture}.png", full_page=True)
        return page.inner_text("#standstill")

    with place(tmp_path) as here, chromium() as browser:
        machines = Machines(here, tmp_path)
        options = *small_run(admit=None), "--data", corpus(tmp_path / "corpus"), "--no-observer"
        server, link = machines.host("server", *options, *local_ports())
        page, problems = open_page(browser, link)
        ann, bob = (machines.start(name, "node", link, "--name", name, *CPU) for name in ("ann", "bob"))
        look(page, "#peers :text('bob')", "starting", START)
        commit_together([ann, bob])
        look(page, "#finish:has-text('in ')", "training")

        bob.signal(signal.SIGKILL)
        assert look(page, "#left :text('bob')", "killed").startswith("Training has stopped. bob has left")

        machines.succeed("run", "stop", link, "--yes", "--wait", "0", is_organiser=True)
        look(page, "#copy-next", "stopped")
        command = shlex.split(copied(page, "#copy-next"))
        assert command[:3] == ["atoll", "run", "resume"]
        assert ann.ended(START) == 0
        machines.succeed(*command[1:], "--yes", "--wait", "0", is_organiser=True)
        assert "The nodes exited when the run ended" in look(page, "#left :text('ann')", "resumed")
        assert problems == []

        new_link = machines.replace_link(server).stdout.strip()
        look(page, "#private", "locked")
        assert (page.title(), "bob" in page.content()) == ("atoll", False)
        page, problems = open_page(browser, new_link)
        look(page, "#standstill:has-text('has replaced the link')", "new-link")
        assert copied(page, "#copy") == f"atoll node '{new_link}'"
        assert problems == []
        stop(server)
