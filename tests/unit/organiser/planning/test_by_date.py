"""A plan by date derives its tokens, stays within its data, and recommends a preset."""

import time
from datetime import UTC, datetime

import pytest

from atoll.node.data.losses import FEW_ROWS_TRAINED
from atoll.organiser.drafts.new_draft import make_draft
from atoll.organiser.planning.dates import DAY, Deadline, format_date
from atoll.organiser.planning.learning import loss_at_date
from atoll.organiser.planning.planner import PlanRequest, plan_for_host
from atoll.organiser.planning.recommendation import recommend
from atoll.protocol.base.errors import UsageError
from tests.support import tiny_models


def plan(**options):
    return plan_for_host(PlanRequest.read(options))


@pytest.mark.slow
@pytest.mark.parametrize("days", [0.5, 14])
@pytest.mark.parametrize(
    "machines",
    [{"nodes": 12}, {"nodes": 48, "gpu": "h100", "up": "5Mbit"}, {"nodes": 8, "mtbf": "2h", "downtime": "1h"}],
)
def test_the_tokens_fill_the_time(days, machines):
    planned = plan(preset="60m", days=days, **machines)
    assert planned.found.finish == pytest.approx(days * DAY, rel=0.02)
    assert not planned.needs_more_data


@pytest.mark.parametrize(("settings", "decay"), [([], "wsd"), (["inner.decay=cosine"], "cosine")])
def test_the_run_has_a_constant_rate_with_a_final_decay(settings, decay):
    planned = plan(preset="tiny", gpu="cpu", days=2, data=["private"], settings=settings)
    manifest = make_draft(planned.draft()).manifest
    assert (manifest.inner["decay"], manifest.inner["final_lr"]) == (decay, 0)
    assert ("constant learning rate" in planned.budget_lines[0]) == (decay == "wsd")
    assert manifest.round_tokens * manifest.budget.rounds == pytest.approx(planned.found.job.tokens, rel=1e-3)


def test_small_data_ends_the_run_after_four_epochs_and_gets_a_small_model(tmp_path):
    (tmp_path / "a.txt").write_text(tiny_models.sentences(3000))
    options = {"days": 14, "data": [str(tmp_path / "a.txt")]}
    planned = plan(preset="demo", **options)
    assert planned.found.job.tokens == 4 * planned.epoch.tokens
    assert planned.needs_more_data
    assert any(line.startswith("more data would help") for line in planned.lines())
    assert planned.warnings == [FEW_ROWS_TRAINED]
    assert recommend(PlanRequest.read(options)).preset == "demo"


@pytest.mark.slow
def test_the_recommended_preset_grows_with_the_time_and_shrinks_with_the_links():
    def best(**options):
        candidate = recommend(PlanRequest.read({"nodes": 8, "gpu": "rtx3090"} | options)).candidates[0]
        return candidate.found.job.shape.trained

    usual = best(days=1.5)
    assert best(days=0.05) < usual < best(days=60)
    assert best(days=1.5, up="200kbit", down="200kbit") < usual
    assert recommend(PlanRequest.read({"days": 3, "preset": "10m"})) is None


@pytest.mark.parametrize("text", ["{}T06:00Z", "{} 06:00 UTC", "{}t08:00+02:00", " {}T06:00:00+00:00 "])
def test_a_date_may_have_a_zone(text):
    noon = datetime.fromtimestamp(time.time() + 9 * DAY, UTC).replace(hour=6, minute=0, second=0, microsecond=0)
    assert Deadline.read(None, text.format(noon.date())).at == noon.timestamp()
    assert Deadline.read(None, format_date(noon.timestamp())).at == noon.timestamp()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"days": 0}, "--days: expected"),
        ({"days": float("nan")}, "--days: expected"),
        ({"days": 1e-5}, "--days: .* too short"),
        ({"until": "2001-01-01"}, "has passed"),
        ({"until": "9999-12-31"}, "--until"),
        ({"until": "next week"}, "expected a date"),
        ({"days": 3, "tokens": 10**9}, "--days and --tokens"),
        ({"days": 3, "until": "2001-01-01"}, "--days and --until"),
    ],
)
def test_an_impossible_end_is_refused(options, words):
    with pytest.raises(UsageError, match=words):
        plan(preset="10m", **options)


def test_a_crowd_lowers_the_loss_only_while_its_averages_stay_quick():
    def loss(seats, **changes):
        return loss_at_date(**{"seats": seats, "batch": 4096, "steps": 20_000, "inner_steps": 100} | changes)

    assert loss(32) < 0.95 * loss(8)
    assert loss(32, batch=1024) > loss(8), "the same tokens teach less if more nodes divide them"
    assert loss(32, inner_steps=1000, delay=1) > loss(8)
    assert loss(32, codec="sparse") > loss(32)
