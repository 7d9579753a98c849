"""Who audits a run of ``atoll host``, and what the plan and the server say of it."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.bootstrap.hosting import auditing
from atoll.bootstrap.hosting.folder import HostFolder
from atoll.bootstrap.hosting.options import ServerOptions
from atoll.node.devices.options import Devices, Gpu
from atoll.organiser.drafts.draft import Draft
from atoll.organiser.drafts.from_flags import read_flags
from atoll.organiser.drafts.manifest_draft import read_draft
from atoll.organiser.planning.audits import Observer, plan_audits
from atoll.organiser.planning.gpus import GPUS
from atoll.organiser.planning.planner import PlanRequest, plan_for_host
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Ed25519Signer, load_identity
from tests.real.harness import text_folder
from tests.support.hosting import SMALL

PEER = Ed25519Signer.from_seed(bytes(32)).peer_id
FIXED = {"batch": 8, "inner_steps": 40, "codec": "int8", "fragments": 1, "overlap": 0, "nodes": 8, "tokens": 10**9}


@pytest.fixture(autouse=True)
def roomy_cpu_server(monkeypatch):
    monkeypatch.setattr(auditing, "may_have_gpu", lambda: False)
    monkeypatch.setattr(auditing, "available_memory", lambda: 16e9)


@pytest.fixture
def public(host):
    return ["--announce", f"/dns4/run.example.org/tcp/{host.port}"]


@pytest.fixture
def small(tmp_path):
    return [*SMALL, "--data", text_folder(tmp_path / "text"), "--tokenizer", "bytes", "--skip-check"]


def planned(preset="demo", **options):
    return plan_for_host(PlanRequest.read({"preset": preset, **FIXED, **options}))


@pytest.mark.slow
def test_the_observer_audits_a_small_run_and_keeps_its_identity_without_its_folder(host, small, public):
    assert "Audits" not in host(*small, *public).out
    audit = Manifest.load("server/run.toml").audit
    assert audit.remove
    assert "Audits: by the server " in host(*public, "--verbose").out

    folder = HostFolder(Path("server").absolute())
    for _ in range(2):
        folder.give_observer_identity()
        assert load_identity("server/observer/identity.key").peer_id == audit.auditor != folder.peer_id()
        shutil.rmtree("server/observer")
    assert json.loads(host("--json").out)["auditor"] == audit.auditor
    assert "change this one with `atoll run audit`" in host("--no-audit").err
    assert "this server's observer, which does not run" in host(*public, "--no-observer").out
    second = host("--manifest", "server/run.toml", "--skip-check", "--verbose", state="second")
    assert f"Audits: by {audit.auditor}" in second.out


@pytest.mark.slow
@pytest.mark.parametrize("name", ["127.0.0.1", "localhost"])
def test_a_trial_has_no_audits_until_its_organiser_opens_it(host, small, public, name):
    assert "Audits" not in host(*small, "--public-name", name).out
    assert "Audits: none, because this is a trial on one machine." in host("--verbose").out
    assert not Manifest.load("server/run.toml").audit.auditor
    opened = host(*public).out
    assert "a trial" not in opened
    assert f"--auditor {HostFolder(Path('server').absolute()).observer_id()}" in opened


@pytest.mark.parametrize(("options", "is_wanted"), [({}, True), ({"admit": "earned"}, None)])
def test_a_trial_is_audited_on_request_or_to_try_earned_seats(options, is_wanted):
    plan = planned(**options)
    assert plan_audits(plan.found, plan.request.draft, Observer(is_in_trial=True), is_wanted).auditor == "observer"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "reason"), [("--no-observer", "--no-observer was given"), ("--set access.admit=list", "does not list")]
)
def test_a_run_without_an_auditor_says_why_and_still_has_the_permission(host, small, public, words, reason):
    Path("server").mkdir()
    listed = [f"--set=access.peers={HostFolder(Path('server')).peer_id()},{PEER}"] if "list" in words else []
    said = host(*small, *public, *words.split(), *listed, "--verbose").out
    audit = Manifest.load("server/run.toml").audit
    assert (audit.auditor, audit.remove) == ("", True)
    assert reason in said
    assert "`atoll run audit` can appoint a node" in said


def test_an_observer_audits_wherever_it_has_the_memory():
    found = planned("150m").found

    def audits(observer, is_wanted=None, given=None):
        return plan_audits(found, given or Draft(), observer, is_wanted)

    assert audits(Observer()).auditor == "observer"
    assert audits(Observer(threads=1)).cost.newcomer_seconds > audits(Observer()).cost.newcomer_seconds > found.cycle
    assert "RAM; a newcomer is checked in" in audits(Observer()).describe(is_brief=True)
    earned = read_flags({"admit": "earned"}, [])
    assert "nobody checks the strangers" in audits(Observer(ram=0), given=earned).describe()
    card = Observer(GPUS["rtx3060"])
    assert audits(card).auditor == "observer"
    assert "lacks 1.0 GB of RAM" in audits(replace(card, ram=audits(card).cost.ram - 1e9)).reason
    assert "does not fit" in audits(Observer(replace(card.device, gigabytes=1))).reason
    assert audits(card, is_wanted=False).auditor is None
    with pytest.raises(UsageError, match="--audit needs the server's observer, but it is off"):
        audits(Observer(obstacle="it is off"), is_wanted=True)


def test_the_server_counts_on_the_device_that_its_observer_will_use(monkeypatch):
    def device(name, **options):
        cards = Devices(gpus=(Gpu("cuda:0", name, 2**33, 2**32, "bfloat16"),))
        monkeypatch.setattr(auditing, "survey_devices", lambda: cards)
        return auditing.observer_here(ServerOptions(**options), 0).device

    monkeypatch.setattr(auditing, "may_have_gpu", lambda: True)
    assert device("NVIDIA GeForce RTX 4090") == replace(GPUS["rtx4090"], gigabytes=4, is_all_free=True)
    assert device("Some Future Card").name == auditing.UNLISTED_GPU
    assert device("NVIDIA GeForce RTX 4090", device="cpu").name == "cpu"


def test_a_plan_counts_what_audits_add():
    without = planned(audit=False, open_ports=True, helper_rate="1Mbit")
    audited = planned(open_ports=True, helper_rate="1Mbit")
    assert audited.audits.auditor == "observer"
    assert without.traffic.volunteer.total < audited.traffic.volunteer.total < 1.1 * without.traffic.volunteer.total
    assert audited.traffic.inbound > without.traffic.inbound
    assert audited.found.needs[0].disk > without.found.needs[0].disk
    assert audited.server.run.commit_bytes > without.server.run.commit_bytes
    elsewhere = planned(open_ports=True, helper_rate="1Mbit", settings=[f"audit.auditor={PEER}"])
    assert elsewhere.traffic.outbound.audits > audited.traffic.outbound.audits


@pytest.mark.parametrize(
    ("words", "obstacle"),
    [
        ("--data private", "private data"),
        ("--stages 2", "stages"),
        ("--set round.robust=false", "round.robust = false"),
    ],
)
@pytest.mark.slow_after(1)
def test_a_run_that_cannot_be_audited_says_so_and_refuses_an_auditor(words, obstacle, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    data = "" if "--data" in words else f"--data {text_folder(tmp_path / 'text')} --tokenizer bytes"
    plan = f"plan --preset demo --batch 2 -H 5 --fragments 1 --overlap 0 --codec int8 --tokens 1M {data} {words}"
    sentence = f"a run with {obstacle} cannot be audited"
    assert run(plan.split()) == 0
    assert sentence in capsys.readouterr().out
    for refused in f"{plan} --audit", f"manifest new {data} {words} --set audit.auditor={PEER}":
        assert run(refused.split()) in (2, 3)
        assert sentence in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "removes"),
    [("", True), ("--set audit.remove=false", False)],
)
def test_a_draft_has_the_permission_to_remove_if_it_can(words, removes, tmp_path):
    data = f"--data {text_folder(tmp_path / 'text')} --tokenizer bytes"
    assert run(f"manifest new {data} {words} -o {tmp_path}/run.toml".split()) == 0
    assert read_draft(tmp_path / "run.toml", digest=False).audit.remove == removes
