"""Which runs of ``atoll host`` get the permission to tune, and how their date is moved."""

import json
import time
from pathlib import Path

import pytest

from atoll.bootstrap.hosting.folder import HostFolder
from atoll.organiser.planning.dates import DAY, format_date
from atoll.organiser.planning.planner import PlanRequest, plan_for_host
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from tests.support import tiny_models

DEMO = ["--preset", "demo", "--gpu", "cpu", "--skip-check"]
PRIVATE = [*DEMO, "--data", "private"]


def folder():
    return HostFolder(Path("server").absolute())


def permission():
    return Manifest.load(folder().manifest).tuning


@pytest.mark.slow_after(3)
def test_a_run_by_date_tunes_itself_within_four_epochs_and_keeps_what_was_given(host):
    tiny_models.write_corpus(Path("corpus"))
    done = host(*DEMO, "--data", "corpus", "--days", "2min", "--nodes", "6", "--codec", "int4", "--admit", "ticket")
    assert (permission().server, permission().keep) == (folder().peer_id(), ("codec.name",))
    assert permission().max_tokens > 0
    assert permission().expires == pytest.approx(folder().load().until + 3600, abs=2)
    is_short_of_data = "so the run ends before" in " ".join(done.out.split())
    assert ("The server tunes the run by itself, and ends it at" in done.out) != is_short_of_data
    assert (done.server.dates.duration, done.server.may_tune) == (pytest.approx(120), True)
    assert folder().guest_invitation.stat().st_mode & 0o077 == 0


@pytest.mark.slow
def test_no_date_is_promised_if_the_data_ends_the_run_sooner(host):
    tiny_models.write_corpus(Path("corpus"))
    for done in (host(*DEMO, "--data", "corpus", "--days", "14"), host()):
        assert "The data allows no larger budget" in done.out
        assert "ends it at" not in done.out
    evenings = host(*DEMO, "--data", "corpus", "--days", "14", "--expected-hours", "18-23", state="other")
    assert "; the data allows no more" in " ".join(evenings.out.split())


@pytest.mark.slow_after(3)
def test_the_date_that_was_signed_or_given_last_holds(host, monkeypatch):
    started = host(*PRIVATE, "--days", "2")
    assert "The server tunes the run by itself, and ends it at" in started.out
    signed = round(time.time() + 9 * DAY)
    extended = Phase.first_of(Manifest.load(folder().manifest).replace(tuning={"until": signed}))
    assert started.server.dates_in(extended).until == signed
    monkeypatch.setattr(HostFolder, "newest_phase", lambda self: extended)
    assert host("--days", "2").server.dates.until == signed
    for done in (host("--days", "3"), host()):
        assert done.server.dates_in(extended).until == pytest.approx(time.time() + 3 * DAY, abs=120)


@pytest.mark.slow
def test_the_date_moves_only_with_other_words_and_a_date_beyond_the_permission_is_warned_of(host):
    assert host(*PRIVATE, "--days", "2").code == 0
    manifest = Manifest.load(folder().manifest)
    assert permission().max_tokens == 16 * manifest.budget.rounds * manifest.round_tokens
    (folder().path / "owner.key").unlink()
    sooner = format_date(time.time() + DAY)
    for words, days in [(["--days", "2.5"], 2.5), (["--until", sooner], 1), (["--days", "2"], 1), ([], 1)]:
        done = host(*words)
        assert done.server.dates.until == pytest.approx(time.time() + days * DAY, abs=120)
        assert "The permission ends" not in done.out
    late = host("--days", "9")
    assert "before the run's deadline" in late.out
    assert f"--server {folder().peer_id()} --until" in late.out
    assert "has passed" in host("--until", "2020-01-01").errors[0]
    assert not json.loads(host("--no-auto-tune", "--json").out)["tunes_itself"]
    assert not host().server.may_tune
    assert host("--auto-tune").server.may_tune


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("words", "kept"),
    [
        ([], ()),
        (["--tokens", "5M"], ("budget.rounds",)),
        (["--tokens", "5M", "--no-auto-tune"], None),
        (["--tokens", "5M", "--set", "round.by=steps"], None),
        (["--days", "2", "--no-auto-tune"], None),
    ],
)
def test_pre_training_tunes_itself_unless_that_is_turned_off_or_impossible(host, words, kept):
    assert host(*PRIVATE, *words, "--public-name", "run.example.org").code == 0
    assert (permission().keep if permission().server else None) == kept


@pytest.mark.slow
def test_a_short_trial_on_one_machine_keeps_its_rounds(host):
    short = ["--preset", "tiny", "--data", "private", "--skip-check", "--tokens", "17M", "--nodes", "8"]
    assert host(*short).code == 0
    assert set(permission().keep) == {"round.inner_steps", "round.overlap", "budget.rounds"}


@pytest.mark.slow
def test_fine_tuning_without_a_date_gets_the_permission_only_on_request(host):
    tiny_models.write_model(Path("model"))
    words = ["--model", "model", "--lora", "2", "--context", "16", "--gpu", "cpu", "--skip-check"]
    words += ["--data", "private", "--tokens", "50k"]
    assert not json.loads(host(*words, "--json").out)["tunes_itself"]
    assert not permission().server
    assert json.loads(host(*words, "--auto-tune", "--json", state="other").out)["tunes_itself"]


@pytest.mark.slow_after(3)
def test_a_run_that_cannot_be_tuned_is_refused_by_name_or_warned_of(host, signed):
    by_steps = [*PRIVATE, "--days", "2", "--set", "round.by=steps"]
    assert 'round.by = "steps"' in host(*by_steps, "--auto-tune").errors[0]
    assert "may miss its deadline" in host(*by_steps).out
    assert "cannot tune a run with" in host(*signed, "--auto-tune", state="other").errors[0]


@pytest.mark.slow
def test_writing_a_service_says_whether_it_will_keep_the_date(host):
    service = ["--service", "systemd"]
    assert "tunes the run by itself" in host(*PRIVATE, "--days", "2", *service).out
    assert "before the run's deadline" in host("--days", "9", *service).out
    assert "tune" not in host(*PRIVATE, "--tokens", "5M", "--no-auto-tune", *service, state="other").out
    assert "may not tune the run" in host("--days", "2", "--auto-tune", *service, state="other").out


@pytest.mark.slow_after(3)
def test_expected_hours_scale_the_first_budget_and_a_restart_keeps_or_replaces_them(host, move_clock):
    move_clock("Asia/Tokyo")
    assert "cannot read 'evenings'" in host(*PRIVATE, "--days", "7", "--expected-hours", "evenings").errors[0]
    started = host(*PRIVATE, "--days", "7", "--expected-hours", "18-24 UTC")
    assert "42 hours a week" in " ".join(started.out.split())
    first = folder().load()
    assert first.until - first.since == pytest.approx(7 * DAY)
    manifest = Manifest.load(folder().manifest)
    quarter = plan_for_host(PlanRequest.read({"preset": "demo", "gpu": "cpu", "data": ["private"], "days": 7 / 4}))
    assert manifest.budget.rounds * manifest.round_tokens == pytest.approx(quarter.found.job.tokens, rel=0.02)
    for given, stored in [(None, "18-24 UTC"), ("sat,sun", "sat,sun Asia/Tokyo"), ("always", "")]:
        assert host(*(["--expected-hours", given] if given else [])).code == 0
        assert (folder().load().hours, folder().load().until) == (stored, first.until)
