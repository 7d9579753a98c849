"""The monitor process with generated runs: the API, the metrics, the page and the loggers."""

import contextlib
import json
import os
import re
import select
import shutil
import subprocess
import time
from pathlib import Path
from urllib.error import HTTPError

import pytest
import yaml
from msgspec.structs import replace

from atoll.bootstrap.monitor.advice import Advice, write_advice
from atoll.bootstrap.monitor.alerts.conditions import CONDITIONS
from atoll.protocol.status.compute.use import KINDS
from atoll.protocol.status.results.answers import Answer, Answers, write_answers
from atoll.protocol.status.updates import About, FailureRow, LossRow, MetricRow, RelayRow, Update
from atoll.protocol.watch.links import LinkStatus
from atoll.protocol.watch.prompts import Prompt

from ....support.browser import CHROMIUM, MonitorProcess, chromium, fetch, open_page
from .runs import RULES, RUN, peer, steps, tensorboard_scalars

MONITORING = Path(__file__).resolve().parents[4] / "docker" / "monitoring"
MARKUP = '<img src=x onerror="alert(1)">'
NAMES = [MARKUP, "W" * 32, "﷽" * 32, "جزيرة المرجان 12", "שונית", '"}\\ 1', "Z" + "\u0301" * 31, ""]
PEERS = [peer(number, name=name, device=name) for number, name in enumerate(NAMES)] + list(map(peer, range(8, 20)))
PEERS[0] = replace(PEERS[0], link=LinkStatus(0.4, 1e4, 1e6, 2.5e4, 1e5, slow=True, pacer=PEERS[0].peer))
ABOUT = About(
    model=MARKUP,
    description=f"{MARKUP}\n{'W' * 500}",
    contact="javascript:alert(1)",
    install="pipx install x",
    install_tested="pipx install y",
)

needs_promtool = pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool on the PATH")


@contextlib.contextmanager
def serving(folder, about=ABOUT, **settings):
    write_advice(folder, Advice(0, time.time() + 3600, 0.25, MARKUP))
    run = replace(RUN, name=MARKUP, about=about, rules=RULES, tune="atoll run tune ADDRESS --key owner.key")
    run = replace(run, address="atoll:run+secret-ticket@server")
    with MonitorProcess(run, folder, **settings) as monitor:
        update = steps(1, 40, PEERS, start=time.time() - 400)
        update.failures.append(FailureRow(41, time.time(), MARKUP + "x" * 250))
        update.metrics = [MetricRow("b", step, name, step / 100) for step in (10, 40) for name in (MARKUP, "__proto__")]
        update.relay, update.anchor = RelayRow(3, 2, 10**9, 1e6, 1e7), 38
        monitor.send(update)
        deadline = time.monotonic() + 60
        while json.loads(fetch(monitor.url + "api/run"))["outer_step"] < 40:
            assert time.monotonic() < deadline
        yield monitor


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("monitor")) as monitor:
        yield monitor.url


def test_peers_and_losses_can_be_paged(url):
    def get(path):
        return json.loads(fetch(url + path))

    everything = get("api/run")["peers"]
    assert len(everything) == 20
    assert get("api/run?offset=18&limit=5")["peers"] == everything[18:]
    assert [row["name"] for row in get("api/run?search=NODE-19")["peers"]] == ["node-19"]
    assert [len(get(f"api/run{query}")["leaderboard"]) for query in ("", "?leaders=99")] == [10, 20]
    assert get("api/metrics")[MARKUP] == [[10, 0.1], [40, 0.4]]
    assert [step for step, _ in get("api/losses?from=7&limit=2")["validation"]] == [7, 8]


@pytest.mark.parametrize(
    ("path", "status"), [("api/run?limit=-1", 400), ("api/losses?from=" + "9" * 30, 400), ("x", 404)]
)
def test_errors_are_json(url, path, status):
    with pytest.raises(HTTPError) as caught:
        fetch(url + path)
    with caught.value as response:
        assert (response.status, list(json.load(response))) == (status, ["error"])


@pytest.mark.slow
def test_the_rules_the_dashboard_and_the_docs_name_the_real_metrics_and_fields(url):
    served = set(re.findall(r"^atoll_\w+", fetch(url + "metrics"), re.MULTILINE))
    for name in ("alerts.yml", "dashboard.json"):
        assert set() < set(re.findall(r"atoll_\w+", (MONITORING / name).read_text("utf-8"))) <= served
    run = json.loads(fetch(url + "api/run"))
    fields = {
        *run,
        *run["about"],
        *run["relay"],
        *run["advice"],
        *run["compute"],
        *run["compute"]["shares"],
        *(key for name in ("peers", "leaderboard", "rounds") for row in run[name] for key in row),
    }
    documented = set(
        re.findall(r"`(\w+)`", (MONITORING.parents[1] / "docs/reference/monitoring.md").read_text("utf-8"))
    )
    assert (served | fields) - documented == set()


def promtool(*arguments, text=None):
    done = subprocess.run(["promtool", *map(str, arguments)], input=text, capture_output=True, encoding="utf-8")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@needs_promtool
def test_promtool_accepts_the_metrics_the_configuration_and_the_dashboard_queries(url, tmp_path):
    promtool("check", "metrics", text=fetch(url + "metrics"))
    promtool("check", "config", MONITORING / "prometheus.yml")
    panels = json.loads((MONITORING / "dashboard.json").read_text("utf-8"))["panels"]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    rules = [{"record": f"query_{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}))
    promtool("check", "rules", tmp_path / "rules.yml")


@pytest.mark.slow
@needs_promtool
def test_each_alert_fires_only_on_its_fault(tmp_path):
    healthy = {"last_update_timestamp_seconds": "0+60x30"} | {f"alert:{kind}": 0 for kind in CONDITIONS}
    named = {"stalled": "AtollRunStalled", "diverging": "AtollRunDiverging", "few_nodes": "AtollBelowQuorum"}
    named["rising"] = named["diverging"]
    cases = [({}, None), ({"last_update_timestamp_seconds": 0}, "AtollMonitorDown"), ({"alert:finished": 1}, None)]
    cases += [
        ({f"alert:{kind}": 1}, named.get(kind, "AtollNeedsOrganiser")) for kind in CONDITIONS if kind != "finished"
    ]

    def selector(name):
        metric, _, kind = name.partition(":")
        return f'atoll_{metric}{{job="atoll", kind="{kind}"}}'

    tests = []
    for changes, alert in cases:
        series = [
            {"series": selector(name), "values": value if isinstance(value, str) else f"{value}+0x30"}
            for name, value in (healthy | changes).items()
        ]
        expected = [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else []
        check = {"expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "20m"}
        tests.append(
            {"input_series": series, "promql_expr_test": [check | {"exp_samples": expected}], "interval": "1m"}
        )
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": [str(MONITORING / "alerts.yml")], "tests": tests}))
    promtool("test", "rules", tmp_path / "test.yml")


@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason="needs chromium on the PATH")
def test_the_page_keeps_text_as_text_on_a_phone_and_works_by_keyboard(tmp_path):
    with chromium() as browser:
        with serving(tmp_path) as monitor:
            page, problems = open_page(browser, monitor.url, viewport={"width": 360, "height": 740})
            page.wait_for_selector("#chart polyline.validation")
            page.wait_for_selector("#metrics polyline >> nth=1")
            shares = json.loads(fetch(monitor.url + "api/run"))["compute"]["shares"]
            names = page.locator("#peers td:first-child").all_text_contents()
            assert set(page.locator("#peers td:nth-child(7)").all_text_contents()) == {"–"}  # Nobody was clipped.

            def background():
                return page.evaluate("getComputedStyle(document.body).backgroundColor")

            light = background()
            page.emulate_media(color_scheme="dark")
            assert background() != light
            page.screenshot(path=tmp_path / "phone.png", full_page=True)
            assert page.evaluate("document.documentElement.scrollWidth") == 360

            for key in ("Tab", "Tab", "Tab", "Home", "ArrowRight"):
                page.keyboard.press(key)
            assert "validation loss 4.428 at outer step 2" in page.inner_text("#readout")
            page.press("#next", "Enter")
            page.wait_for_selector("#shown:has-text('16–20 of 20')")
            names += page.locator("#peers td:first-child").all_text_contents()
            assert set(NAMES[:-1]) <= set(names)
            assert (page.inner_text("#name"), page.text_content("#join-in-full")) == (MARKUP, RUN.join)
            assert page.inner_text("#join") == f"atoll node {monitor.url.rstrip('/')}"
            assert (
                page.inner_text("#join-own-pc") == f"{page.inner_text('#join')} --give-way --follow --service systemd"
            )
            assert page.locator("#metrics figcaption").all_text_contents() == [MARKUP, "__proto__"]
            assert page.inner_text("#tokens") == "64K"
            assert page.inner_text("#pace").startswith(f"The link of {MARKUP} sets the pace")
            assert page.locator("#compute-kinds li").all_text_contents() == [
                f"{share:.0%} {KINDS[kind]}" for kind, share in shares.items()
            ]
            assert page.locator("#compute-bar rect").first.get_attribute("width") == f"{1000 * shares['merged']:g}"
            assert (page.inner_text("#advised"), page.inner_text("#tune")[:14]) == (MARKUP, "atoll run tune")
            assert "8 Mbit/s of 80 Mbit/s" in page.inner_text("#operations")
            assert (page.inner_text("#description"), page.inner_text("#install")) == (
                ABOUT.description,
                "pipx install y",
            )
            assert (page.locator("img").count(), page.locator("#facts a").count()) == (1, 0)
            page.click("#more")
            page.wait_for_selector("#leaderboard li >> nth=19", state="attached")

            monitor.send(Update(PEERS, losses=[LossRow("b", 41, True, 60.0)]))
            page.wait_for_selector("#diverging")
            assert problems == []
        page.wait_for_selector("#offline")


@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason="needs chromium on the PATH")
def test_without_a_public_source_the_page_shows_how_to_install_from_an_archive(tmp_path):
    with chromium() as browser, serving(tmp_path, About(install_archive="pipx install z")) as monitor:
        page, problems = open_page(browser, monitor.url)
        page.wait_for_selector("#install:has-text('pipx install z')")
        assert "Ask the organiser for the file atoll.zip" in page.inner_text("#install-step")
        assert page.is_visible("#copy-install")
        assert problems == []


@pytest.mark.slow
def test_tensorboard_and_offline_wandb_receive_the_losses(tmp_path):
    env = {"WANDB_MODE": "offline", "HOME": str(tmp_path), "WANDB_DIR": str(tmp_path)}
    with serving(tmp_path, env=env, tensorboard=os.fsencode(tmp_path / "board"), wandb="project") as monitor:
        pass
    assert (monitor.popen.returncode, monitor.notices) == (0, b"")
    written = tensorboard_scalars(tmp_path / "board")
    assert [step for step, _ in written["loss/train"]] == list(range(1, 41))
    assert written["loss/validation"][15] == (16, pytest.approx(2.6))
    assert written["round/tokens"][-1] == (40, 64_000)
    assert written[f"metrics/{MARKUP}"] == [(10, pytest.approx(0.1)), (40, pytest.approx(0.4))]
    (log,) = tmp_path.glob("wandb/offline-run-*/*.wandb")
    assert log.read_bytes().count(b"loss/validation") >= 40
    assert b"secret-ticket" not in log.read_bytes()


@pytest.mark.long
def test_a_failing_logger_causes_only_a_warning(tmp_path):
    (tmp_path / "file").touch()
    with serving(tmp_path, tensorboard=os.fsencode(tmp_path / "file")) as monitor:
        select.select([monitor.channel], [], [], 120)  # An exiting monitor would not wait for a slow import.
    assert monitor.popen.returncode == 0
    assert "logging to TensorBoard has stopped" in json.loads(monitor.notices)["fields"]["message"]


@pytest.mark.long
@pytest.mark.skipif(CHROMIUM is None, reason="needs chromium")
def test_the_page_shows_taken_seats_a_full_disk_and_at_the_end_the_export(tmp_path):
    run, peers = replace(RUN, seats=2, outer_steps=3, export="atoll export ADDRESS"), [peer(0), peer(1)]
    with MonitorProcess(run, tmp_path) as monitor, chromium() as browser:
        monitor.send(Update(peers, full_disks=["the disk is full"]))
        page, problems = open_page(browser, monitor.url)
        page.wait_for_selector("#seats")
        assert "the disk is full" in page.inner_text("#full-disks")
        assert page.is_hidden("#export")
        markup = "<img src=x onerror=alert(1)><b>bold</b>"
        write_answers(tmp_path, Answers(3, [Answer(Prompt(markup, markup), markup, markup)]))
        monitor.send(steps(1, 3, peers))
        assert page.wait_for_selector("#export").inner_text() == "atoll export @address"
        assert "still falling" in page.inner_text("#verdict")
        assert page.locator("#answers p, #answers dd").all_inner_texts() == [markup] * 4
        assert page.is_hidden("#seats")
        assert page.is_hidden("#full-disks")
    assert problems == []
