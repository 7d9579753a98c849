"""The organiser's default outputs fit a screen, warnings included, and need no term of the protocol."""

import json
import math
import os
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from atoll.__main__ import run
from atoll.bootstrap.peer.duties.page import monitor_events
from atoll.cli.commands import host_steps
from atoll.node.reporting import command_warnings
from atoll.organiser.tuning import report
from atoll.organiser.tuning.tuning import tune
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status import recruiting
from tests.support.fake_router import FakeRouter
from tests.support.hosting import corpus, free_port

from ...organiser.planning.surveys import Home, planned, survey_of

JARGON = re.compile(r"\b(phase|head|anchor|fragment|outer step)s?\b|\b(round|inner|outer|budget|codec|stages)\.[a-z]")
RUNS = {
    "preset": "--preset demo --data corpus",
    "tickets": "--preset demo --data corpus --admit ticket --nodes 64",
    "stages": "--preset demo --data private --stages 2 --nodes 8",
    "date": "--data corpus --days 14 --nodes 12 --admit ticket --expected-hours 18-23",
}
PUBLIC = "--public-name run.example.org --http *:0 --skip-check"
PROGRESS = ("converting the files", "reading the data", "counting the tokens", "planning the", "signing the")


def check_screen(text, most_lines=24):
    text = text.replace(f"{Path.cwd()}/server", "/home/ada/.local/state/atoll/host")
    text = text.replace(str(Path.cwd()), "/home/ada")
    lines = [line for line in text.splitlines() if not line.startswith(PROGRESS)]  # A terminal erases these.
    assert len(lines) <= most_lines, text
    assert sum(math.ceil(len(line) / 100) or 1 for line in lines) <= 24, text
    assert not JARGON.search(re.sub(r"\d+ heads", "", text))  # Those are attention heads.


def check_first_screen(text, entry="#key="):
    """The screen of ``atoll host`` ends with what volunteers need, and leaves out what comes later or never."""
    check_screen(text, most_lines=15)
    assert not re.search("not protected|/p2p/|new-link|anchor|ssh |owner's key", text), text
    assert re.match(f"    atoll node .*{entry}", text.splitlines()[-1]), text


def alarms(text):
    beginnings = ("atoll: warning", "Warning", "The bottleneck", "more data", "skipped", "Rounds hold")
    return {line for line in text.splitlines() if line.startswith(beginnings)}


@pytest.fixture
def say(host, capsys, monkeypatch):
    def say(line):
        if line.startswith("host"):
            done = host(*line.split()[1:])
            assert done.code == 0, done.err
            return done.err + done.out
        assert run(line.split()) == 0
        return "".join(capsys.readouterr())

    async def serve(server, on_serving, warn):
        if server.has_tickets:  # A real server invites its observer before it prints anything.
            server.folder.invitation.touch()
        return await recording(server, on_serving, warn)

    recording = host_steps.serve
    monkeypatch.setattr(host_steps, "serve", serve)
    monkeypatch.setattr(os, "isatty", lambda descriptor: descriptor in (0, 1))
    return say


def check_commands(say, options):
    """Check the three commands, and return the output of ``atoll host``."""
    wanted = alarms(say(f"plan {options} -o full.toml --verbose"))
    plan = say(f"plan {options} -o short.toml")
    hosted = say(f"host {options}")
    check_screen(plan)
    check_first_screen(hosted, "INVITATION" if "--admit ticket" in options else "#key=")
    assert wanted == alarms(plan)
    assert wanted <= alarms(hosted)
    for part in ("tokens", "server traffic", "A node needs", "http://127.0.0.1:8080", "    atoll node "):
        assert part in hosted
    if "--days" not in options:
        check_screen(say(f"manifest new {options}"))
    return hosted


@pytest.mark.slow
@pytest.mark.parametrize("kind", RUNS)
def test_a_new_run_fits_a_screen_with_all_its_warnings(say, kind):
    corpus(Path("corpus"))
    check_commands(say, RUNS[kind])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_local", "options", "install"),
    [
        (False, "", "uv tool install --python 3.15 './atoll.zip[tested]'"),
        (False, "--verbose", "uv tool install --python 3.15 './atoll.zip[tested]'"),
        (
            False,
            "--install https://example.org/a.zip",
            "uv tool install --python 3.15 'atoll[tested] @ https://example.org/a.zip'",
        ),
        (True, "", None),
    ],
)
def test_a_host_without_a_source_url_says_once_how_to_pass_atoll_on(say, monkeypatch, is_local, options, install):
    monkeypatch.setattr(recruiting, "_own_source", lambda: None)
    corpus(Path("corpus"))
    hosted = say(f"host --preset demo --data corpus {options} {'' if is_local else PUBLIC}")
    assert re.findall(r"uv tool install --python 3.15 .*", hosted) == ([install] if install else [])
    assert hosted.count("git archive -o atoll.zip HEAD") == ("atoll.zip" in (install or ""))
    if options != "--verbose":
        check_first_screen(hosted)


@pytest.mark.slow
def test_a_server_for_strangers_says_to_move_the_key(say):
    assert "Move the owner's key" in say(f"host --preset demo --data private --admit open {PUBLIC}")


@pytest.mark.slow
def test_a_run_with_a_link_fits_a_screen(say):
    corpus(Path("corpus"))
    check_first_screen(say(f"host --preset demo --data corpus {PUBLIC}"))


@pytest.mark.slow
@pytest.mark.parametrize(("options", "is_compared"), [("", False), ("--gpu rtx3060", True), (PUBLIC, True)])
def test_a_trial_on_one_machine_gets_no_advice_about_assumed_cards(say, options, is_compared):
    said = say(f"host --preset demo --data private --tokens 60K {options}")
    assert ("Train on one" in said) == ("cards learn" in said) == is_compared


@pytest.mark.slow
def test_a_small_fine_tune_fits_a_screen_and_gets_no_useless_advice(say, host, monkeypatch):
    from tests.support.tiny_chat import write_chat_model

    write_chat_model(Path("model"))
    rows = (json.dumps({"instruction": f"house {number}", "output": f"{number * 7}"}) for number in range(40))
    Path("facts.jsonl").write_text("\n".join(rows))
    options = "--model model --lora 2 --data facts.jsonl --nodes 8"
    hosted = check_commands(say, options)
    rows = [line for line in hosted.replace(str(Path.cwd()), "").splitlines() if not line.startswith(PROGRESS)]
    assert sum(math.ceil(len(row) / 80) for row in rows) <= 24, hosted
    assert "rehearsal: 10%" in hosted
    assert "so all is trained" in hosted
    assert "--nodes 4" not in hosted
    assert "too small for enough nodes" in say(f"host {options} --admit open --state open")
    printed = say(f"plan {options} --json")
    assert "loading transformers" in printed
    fields, _ = json.JSONDecoder().raw_decode(printed)
    assert fields["explanation"].startswith("the nodes wait for each average")

    FakeRouter(monkeypatch)  # The README's command hosts from home.
    ports = "--listen", host.port, "--http", f"*:{free_port()}"
    at_home = host(*options.split()[:-2], "--upnp", *ports, state="home", is_first=False)
    check_first_screen(at_home.err + at_home.out)


@pytest.mark.slow
def test_many_stages_and_kinds_of_machines_fit_a_screen(say):
    check_screen(say("manifest new --preset demo --data private --set model.layers=16 --stages 16"))
    Path("all.toml").write_text(
        "".join(f'[[machine]]\ncount = 1\ndown = "100Mbit"\nup = "{up}Mbit"\n' for up in (0.1, *range(20, 27)))
    )
    text = say("plan --preset 150m --machines all.toml --codec int8 -H 100 --fragments 1")
    check_screen(text)
    assert "Slow links lose work of 1 node" in text


def test_a_long_run_keeps_its_date_and_the_warning_about_its_traffic(say):
    text = say("plan --preset 150m --nodes 30 --days 40")
    check_screen(text)
    assert re.search(r"by 2\d{3}-.*out a.*traffic costs", text, re.DOTALL)


def test_the_full_plan_repeats_no_figure_and_draws_no_equal_bars(say):
    plan = "plan --preset 150m --up 100Gbit --open-ports --verbose"
    assert not re.search("goodput|compute used|#", say(plan))
    assert "goodput" in say(f"{plan} --mtbf 1h")


@pytest.mark.slow
@pytest.mark.parametrize("homes", [[Home()] * 32, [Home()] * 6 + [Home(1, 10)] * 3], ids=["crowd", "slow"])
def test_the_plan_of_a_live_run_fits_a_screen(homes):
    tuning = tune(survey_of(planned(), homes))
    lines = report.overview(tuning, Phase.first_of(tuning.forecaster.manifest))
    assert re.fullmatch(r"[\d.]+ % done, \S+ tokens, .* left", lines[0])
    check_screen("\n".join([*lines, *report.warnings(tuning)]))
    assert all(note["text"] in lines for note in report.notes(tuning))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("options", "entry"),
    [
        ("", "'http://127.0.0.1:8080/#key="),
        ("--admit open", "http://127.0.0.1:8080 --data"),
        ("--admit ticket", "INVITATION"),
        ("--admit open --public-name 127.0.0.2", "atoll:"),
    ],
)
def test_volunteers_get_the_url_only_if_it_lets_them_join(say, options, entry):
    said = say(f"host --preset demo --data private --skip-check {options}")
    assert f"atoll node {entry}" in said
    assert said.count("http://127.0.0.1:8080") == 1


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_terminal", [True, False])
def test_a_trial_of_a_signed_manifest_says_nothing_of_later_steps(say, monkeypatch, is_terminal):
    monkeypatch.setattr(os, "isatty", lambda descriptor: is_terminal)
    say("manifest new --preset demo --data private")
    say("manifest sign run.toml --key owner.key")
    check_first_screen(say("host --manifest run.toml"))


@pytest.mark.slow
def test_the_advised_quorum_closes_the_gap(say):
    options = "--preset demo --data private --admit open --nodes 64"
    assert "--quorum 17" in say(f"host {options} --state first")
    assert "not protected" not in say(f"host {options} --quorum 17")
    assert Manifest.load("server/run.toml").round.quorum == 17


def test_the_process_that_takes_over_does_not_repeat_a_warning(capsys):
    command_warnings.begin_command()
    command_warnings.print_warning("the disk is small")
    command_warnings.hand_over()
    command_warnings.begin_command()
    command_warnings.print_warning("the disk is small")
    assert capsys.readouterr().err.count("disk") == 1


@pytest.mark.parametrize(("is_url_shown", "lines"), [(True, 0), (False, 1)])
def test_the_bootstrap_peer_does_not_repeat_the_url(is_url_shown, lines):
    said = []
    write = monitor_events(Mock(), said.append, is_url_shown=is_url_shown)
    write("web", source="monitor", url="http://127.0.0.1:8080/")
    assert len(said) == lines
