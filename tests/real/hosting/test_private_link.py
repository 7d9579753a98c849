"""A run among friends: `atoll host` with its link, from the first node to a replaced link and the next run."""

import json
import re
import sys

import pytest
from bench.support.network import Unavailable

from atoll.protocol.wire.private_link import new_secret, split_link, with_secret
from tests.support.browser import CHROMIUM, chromium, open_page
from tests.support.hosting import corpus, small_run

from ..harness import START, disagreements, place
from ..namespaces import Internet
from .machines import CPU, Machines, local_ports, stop
from .onlooker import commit_together, printed

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")]


def test_a_link_opens_the_run_until_it_is_replaced(tmp_path):
    with place(tmp_path) as here:
        machines = Machines(here, tmp_path)
        options = *small_run(admit=None), "--data", corpus(tmp_path / "corpus"), "--no-observer"
        server, link = machines.host("server", *options, *local_ports())
        url, address = split_link(link)[0], (server.state / "address").read_text().strip()
        assert len(link) < 100
        assert url.rstrip("/") not in server.err.read_text(), "the bare URL would open the locked page"

        machines.succeed("status", link)
        machines.succeed("status", url, is_organiser=True)
        for entry in url, address:  # The peers' port does not give the manifest away either.
            refused = machines.command("status", entry)
            assert (refused.returncode, refused.stdout) == (4, "")
            assert "is private; ask" in refused.stderr

        new_link = machines.replace_link(server).stdout.strip()
        assert (server.state / "link").read_text().strip() == new_link != link
        assert "has been replaced" in machines.command("status", link).stderr
        machines.succeed("status", new_link)
        stop(server)
        machines.check_no_secret(link, new_link)


@pytest.mark.long
def test_friends_behind_nat_train_by_the_link_and_nobody_else_gets_anything(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")  # The page exists only in these namespaces.
    try:
        with Internet(["public", "cone", "symmetric"]) as internet, place(tmp_path) as here:
            behind_nat(Machines(here, tmp_path), internet)
    except Unavailable as error:
        pytest.skip(str(error))


def behind_nat(machines, internet):
    public, *homes = internet.names
    options = *small_run(admit=None), "--data", corpus(machines.folder / "corpus"), "--no-observer"
    server, link = machines.host("server", *options, "--public-name", internet.addresses[0], network=public)
    url, _ = split_link(link)
    nodes = [machines.start(name, "node", link, *CPU, network=home) for name, home in zip("ab", homes, strict=True)]
    commit_together(nodes)
    for node in nodes:
        node.wait_for("reachable", reachable=False)
    old_invitation = next(nodes[0].state.glob("pages/*.address")).read_text().strip()
    identities = [node.peer for node in nodes]

    replacing = machines.replace_link(server, network=public)
    assert "2 nodes" in replacing.stderr
    assert [node.ended(START) for node in nodes] == [4, 4]
    new_link = replacing.stdout.strip()
    machines.check_refused(url, "is private", network=homes[0])
    machines.check_refused(with_secret(url, new_secret()), "is wrong", network=homes[0])
    machines.check_refused(link, "has been replaced", network=homes[0])
    machines.check_refused(old_invitation, "has been replaced", network=homes[0])

    nodes = [machines.start(name, "node", new_link, *CPU, network=home) for name, home in zip("ab", homes, strict=True)]
    commit_together(nodes)
    assert [node.peer for node in nodes] == identities
    assert not disagreements(nodes)
    key = "--key", str(server.state / "owner.key")
    machines.succeed("run", "pause", new_link, *key, "--yes", network=homes[0])
    model = machines.folder / "model"
    machines.succeed("export", new_link, "-o", str(model), network=homes[0])
    assert (model / "model.safetensors").exists()
    report = machines.succeed("doctor", new_link, "--device", "cpu", network=homes[1])
    assert split_link(new_link)[1] not in report.stdout + report.stderr
    machines.check_no_secret(link, new_link)


@pytest.mark.long
def test_a_second_server_shares_the_link_and_catches_up_with_a_new_one(tmp_path):
    with place(tmp_path) as here:
        machines = Machines(here, tmp_path)
        options = *small_run(admit=None), "--data", corpus(tmp_path / "corpus"), "--no-observer"
        first, link = machines.host("first", *options, *local_ports())
        key = str(first.state / "owner.key")
        second, its_link = machines.host("second", "--join", link, "--no-observer", *local_ports())
        assert split_link(its_link)[1] == split_link(link)[1]
        signing = [key if word == "owner.key" else word for word in printed(second, "atoll run set")]
        machines.succeed(*signing[1:], "--yes")
        machines.succeed("run", "audit", f"@{first.state}/address", "--key", key)
        assert "is private" in machines.command("status", split_link(its_link)[0]).stderr

        stop(second)
        replaced = json.loads(machines.succeed("ticket", "new-link", link, "--key", key, "--json").stdout)
        assert (len(replaced["links"]), len(replaced["warnings"])) == (1, 1)
        secret = split_link(replaced["links"][0])[1]
        second, shown = machines.host("second", "--observer")
        assert shown == "LINK"  # A service starts it so, and its output is a log.
        second.wait("the new link", lambda: secret in (second.state / "link").read_text())
        second.wait("its observer's badge", lambda: list(second.state.glob("observer/tickets-*")))
        stop(first)
        machines.succeed("status", f"@{second.state}/link")
        assert "has been replaced" in machines.command("status", its_link).stderr


@pytest.mark.long
def test_a_browser_shows_the_page_and_a_follower_goes_on_to_the_next_run(tmp_path):
    with place(tmp_path) as here:
        machines = Machines(here, tmp_path)
        options = *small_run(admit=None), "--data", corpus(tmp_path / "corpus"), "--no-observer"
        server, link = machines.host("server", *options, *local_ports())
        follower = machines.start("friend", "node", link, "--follow", *CPU)
        first_ticket = follower.wait_for("ticket")["ticket"]
        if CHROMIUM is not None:
            with chromium() as browser:
                page, _ = open_page(browser, link)
                page.wait_for_selector("#peers tr")
                assert page.inner_text("#join") == f"atoll node '{link}'"

        stop(server)
        next_server, next_link = machines.host("next", "--after", str(server.state), *options)
        assert next_link == link
        events = follower.state / "events.jsonl"

        def has_new_ticket():
            found = re.findall(r'"ticket": ?"(\w{16})"', events.read_text() if events.exists() else "")
            return set(found) - {first_ticket}

        follower.wait("the next run", has_new_ticket)
        stop(follower)
        stop(next_server)
        machines.check_no_secret(link)
