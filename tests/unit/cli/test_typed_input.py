"""Values as people type them, warnings about settings without effect, and quick answers on large drafts."""

import ast
import inspect
import json
import pkgutil
import re
from dataclasses import fields
from enum import Enum
from pathlib import Path
from types import SimpleNamespace
from typing import get_args, get_type_hints

import pytest
import typer.main

from atoll.__main__ import app, run
from atoll.node.runtime.joining import read_address
from atoll.organiser.compare.study import read_study
from atoll.organiser.drafts import manifest_defaults, manifest_verify
from atoll.organiser.drafts.flags import FLAGS
from atoll.organiser.drafts.manifest_draft import draft_text, read_draft
from atoll.organiser.drafts.unused_settings import unused_settings
from atoll.organiser.planning.machines import FIELDS
from atoll.organiser.planning.planner import PlanRequest
from atoll.organiser.swarm.options import SwarmOptions
from atoll.organiser.swarm.template import template
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.versions import PROTOCOL
from tests.reference import commands
from tests.support.manifests import new_manifest

ADDRESS = f"atoll:{'0' * 64}@/ip4/127.0.0.1/tcp/9/p2p/12D3KooWEf4pGWFL3233RVpMdZF32GuJjH7D7JWxJkCqX7qxVgxq"
ADAMW_LR = 'name = "run"\n[model]\npreset = "demo"\n[inner]\noptimizer = "adamw"\nlr = 3e-4\n'
SIGN = ["manifest", "sign", "run.toml", "--key", "owner.key"]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def parsed(name, *words):
    command = dict(commands(typer.main.get_command(app), "atoll"))[f"atoll {name}"]
    # All tests share the command, and it keeps the help option of its first context.
    return command.make_context(name, list(words), **app.info.context_settings).params


def test_every_integer_and_choice_option_is_lenient():
    seen = 0
    for name, command in commands(typer.main.get_command(app), "atoll"):
        hints = get_type_hints(command.callback) if command.callback else {}
        context = typer.Context(command)
        for option in command.params:
            kind = next(iter(get_args(hints.get(option.name))), hints.get(option.name))
            if kind is int:
                assert option.process_value(context, "0.002K") == 2, (name, option.name)
                seen += 1
            elif isinstance(kind, type) and issubclass(kind, Enum):
                assert [option.process_value(context, item.value.upper()) for item in kind] == list(kind)
                seen += 1
    assert seen > 30


@pytest.mark.parametrize("text", ["1M", "1e6", "1,000,000", "1_000_000", "1000000"])
def test_counts(text):
    assert parsed("compare", "--tokens", text)["tokens"] == 1_000_000


def test_variables_percentages_and_names(monkeypatch):
    for name, value in {"DEVICE": "CUDA:1", "LOG": "Json", "SEED": "1k", "THREADS": "0"}.items():
        monkeypatch.setenv(f"ATOLL_{name}", value)
    found = parsed("node", ADDRESS)
    assert [found[key] for key in ("device", "log", "seed", "threads")] == ["cuda:1", "json", 1000, 0]
    assert parsed("compare", "--margin", "1.5%")["margin"] == 1.5
    assert parsed("swarm", "--preset", "1B")["preset"] == "1b"
    assert list(parsed("bootstrap", "-m", "x", "--peer", "</ip4/127.0.0.1/tcp/9>.")["peer"]) == ["/ip4/127.0.0.1/tcp/9"]


@pytest.mark.parametrize(
    "words",
    [
        "swarm --nodes 1k",
        "swarm --nodes 0,001",
        "compare --tokens 0",
        "compare --tokens 1.5",
        "compare --tokens 1e99t --margin 2000%",
        "manifest new --by tokens --every -1",
    ],
)
def test_limits_still_apply(words):
    assert run(words.split()) == 2


def test_a_quoted_plain_number_is_signed_as_written():
    assert new_manifest(data="private", inner={"batch": "4"}, digest=False).inner["batch"] == "4"


@pytest.mark.slow
def test_drafts_and_studies():
    text = 'name = "run"\n[model]\npreset = "DEMO"\n[round]\nby = "Tokens"\nevery = "50k"\n[budget]\nrounds = 1e3\n'
    Path("run.toml").write_text(text, "utf-8-sig")
    assert run(SIGN) == 0
    signed = Manifest.load("run.toml")
    assert (signed.model["preset"], signed.round.every, signed.budget.rounds) == ("demo", 50_000, 1000)
    study = 'tokens = "1M"\nmargin = "2%"\n[[row]]\nname = "a"\n[[row]]\nname = "b"\nmanifest.codec.name = "INT4"\n'
    for encoding in ("utf-8-sig", "utf-16"):
        Path("study.toml").write_text(study, encoding)
        found = read_study(Path("study.toml"), signed, {})
        assert (found.tokens, found.rows[1].margin, found.rows[1].manifest.codec.name) == (10**6, 2, "int4")


@pytest.mark.slow_after(6)
@pytest.mark.parametrize("form", ['"{}"', "'{}'", "`{}`", "<{}>", "{}.", "`{}`."])
@pytest.mark.parametrize("command", ["node", "observe", "status", "anchor --key k", "export -o out"])
def test_pasted_addresses_reach_every_command(form, command, monkeypatch):
    class Reached(KeyboardInterrupt):
        pass

    def stop(text, *_, **__):
        found.append(read_address(text))
        raise Reached

    found = []
    Path("address").write_text(ADDRESS + "\r\n", "utf-8-sig")
    module = "options.node_flags" if command == "node" else command.split()[0]
    readers = {"node": "address_to_join", "observe": "address_to_join", "anchor --key k": "address_and_key"}
    reader = readers.get(command, "read_address")
    monkeypatch.setattr(f"atoll.cli.{module if module.startswith('options') else f'commands.{module}'}.{reader}", stop)
    for text in (ADDRESS, "@address"):
        run([*command.split(), form.format(text)])
    assert found == [ADDRESS, ADDRESS]


@pytest.mark.slow
def test_an_unused_rate_is_reported_by_every_command(capsys):
    Path("run.toml").write_text(ADAMW_LR)
    for words in (SIGN, ["manifest", "check", "run.toml"], ["compare", "run.toml", "--no-run"]):
        assert run(words) == 0
        assert capsys.readouterr().err.count("inner.lr = 0.0003 has no effect") == 1
    template(SwarmOptions(manifest=Path("run.toml")))
    assert "which trains with adamw_lr = 0.003" in capsys.readouterr().err
    assert Manifest.load("run.toml").inner["lr"] == 3e-4


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"inner": {"optimizer": "adamw8bit", "momentum": 0.8}}, "inner.momentum"),
        ({"inner": {"final_lr": 1, "decay": "linear"}}, "inner.decay"),
        ({"codec": {"name": "float32", "error_feedback": 0.5}}, "codec.error_feedback"),
        ({"data": {"path": "corpus"}}, "data.path"),
    ],
)
def test_other_unused_fields(changes, field):
    manifest = new_manifest(data="private", digest=False).replace(**changes)
    assert [message.split()[0] for message in unused_settings(manifest)] == [field]


def test_generated_defaults_get_no_warning(capsys):
    options = "--data PRIVATE --optimizer AdamW --lr 3e-4 --codec float32 --by tokens --every 9k"
    assert run(["manifest", "new", *options.split()]) == 0
    assert run(SIGN) == 0
    assert "warning" not in capsys.readouterr().err


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("words", "option"),
    [
        ("manifest new --data private --tokens 1M --by steps", "--by steps"),
        ("manifest new --data private --tokens 1M --peers 2 --by tokens --every 9k --set round.nodes=0", "--peers"),
        ("manifest new --data private --tokens 1M --peers 99 --max-group 16", "--peers"),
        ("manifest new --data private --context 0", "--context 0"),
        ("status --state missing --every 3", "--every"),
        ("status --state missing --max-age 3 --watch", "--watch"),
        ("export missing -o out --timeout 5", "--timeout"),
        ("generate missing --temperature 0 --seed 1", "--seed"),
        ("compare base.toml --no-run --jobs 2", "--jobs"),
        ("compare base.toml --no-run --no-aa --margin 1", "--margin"),
        ("compare base.toml --no-run --max-seeds 9", "--max-seeds"),
    ],
)
def test_unused_options(words, option, capsys):
    if "base.toml" in words:
        Path("base.toml").write_text(draft_text(new_manifest()))
    run(words.split())
    assert f"atoll: warning: {option} " in capsys.readouterr().err


def forbid(monkeypatch, *names):
    for name in names:
        monkeypatch.setattr(manifest_defaults, name, lambda *_, name=name: pytest.fail(f"{name} was called"))


def test_a_large_draft_is_written_and_shown_without_slow_work(monkeypatch, capsys):
    forbid(monkeypatch, "initial_digest")
    assert run(["manifest", "new", "--preset", "1B"]) == 0
    forbid(monkeypatch, "pin", "pin_sharded")
    capsys.readouterr()
    assert run(["manifest", "show", "run.toml"]) == 0
    shown = capsys.readouterr().out
    assert all(text in shown for text in ("run id auto", "theta0 auto", "files auto"))


@pytest.mark.parametrize("codec", ["int8", "lowrank"])
def test_showing_a_draft_downloads_nothing(codec, monkeypatch, capsys):
    forbid(monkeypatch, "pin_model", "survey_hub", "pin_sharded")
    text = f'name = "run"\ncodec.name = "{codec}"\nmodel = {{source = "hf", name = "a/b", weights_hash = "auto"}}\n'
    Path("run.toml").write_text(text + 'data = {source = "hub", path = "hf://a/b"}\n')
    assert run(["manifest", "show", "run.toml", "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["protocol"], shown["state"]["parameters"], shown["round"]["quorum"]) == (PROTOCOL, "auto", 2)
    Path("run.toml").write_text(text + "round.quorum = 0\n")
    assert run(["manifest", "show", "run.toml"]) == 3


def test_signing_hashes_once_and_reports_it(monkeypatch, capsys):
    assert run(["manifest", "new", "--data", "private"]) == 0
    expected = read_draft("run.toml").state.theta0
    monkeypatch.setattr(manifest_defaults, "SLOW_PARAMETERS", 1)
    assert run(SIGN) == 0
    assert capsys.readouterr().err.count("GB of memory") == 1
    assert manifest_verify.verify(Manifest.load("run.toml"))
    assert Manifest.load("run.toml").state.theta0 == expected


@pytest.mark.slow_after(6)
@pytest.mark.parametrize(
    ("command", "words", "value"),
    [
        ("node", "--timeout 5m", 300),
        ("node", "--timeout 1e3", 1000),
        ("node", "--keep-every 0", 0),
        ("node", "--rdzv-timeout 1h", 3600),
        ("node", "--data-cache 500MB", 0.5),
        ("node", "--data-cache 0.1", 0.1),
        ("node", "--device-memory 8GiB", 8.589934592),
        ("status", "--every 500ms", 0.5),
        ("status", "--max-age 5min", 300),
        ("anchor delegate", "-k key --days 2w", 14),
        ("bootstrap", "-m file --anchor-every 5m", 300),
        ("bootstrap", "-m file --anchor-every 1k", 1000),
    ],
)
def test_durations_and_sizes_take_units(command, words, value):
    assert parsed(command, ADDRESS, *words.split())[words.split()[-2][2:].replace("-", "_")] == value


def test_variables_take_units(monkeypatch):
    for name, value in {"TIMEOUT": "2 min", "DATA_CACHE": "1TB"}.items():
        monkeypatch.setenv(f"ATOLL_{name}", value)
    found = parsed("observe", ADDRESS)
    assert (found["timeout"], found["data_cache"]) == (120, 1000)
    assert parsed("status", ADDRESS)["timeout"] == 20


@pytest.mark.slow_after(6)
@pytest.mark.parametrize("option", ["--timeout", "--keep-every", "--rdzv-timeout", "--data-cache", "--device-memory"])
@pytest.mark.parametrize("value", ["-1", "-inf", "nan", "1e30y", "5 parsecs", ""])
def test_bad_quantities_are_refused(option, value, capsys):
    assert run(["node", ADDRESS, option, value]) == 2
    assert f"atoll: error: {option} (ATOLL_" in capsys.readouterr().err


def test_an_infinite_duration_means_for_ever():
    found = parsed("node", ADDRESS, "--timeout", "inf", "--keep-every", "1e30")
    assert found["timeout"] == found["keep_every"] == 1e12
    assert run(["node", ADDRESS, "--device-memory", "inf"]) == 2


def test_limits_are_stated_with_their_unit(capsys):
    assert run(["status", ADDRESS, "--timeout", "500ms"]) == 2
    assert "'500ms' is out of range; give at least 1s" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "target"),
    [
        (["node", ADDRESS, "--announce", "a.example:9"], "node.runtime.life.run_node"),
        (["observe", ADDRESS], "bootstrap.observer.entry.run_observer"),
        (["doctor", ADDRESS], "node.runtime.checks.doctor.examine"),
        (["doctor"], "node.runtime.checks.doctor.examine"),
        (["bootstrap", "-m", "run.toml", "--announce", "a.example:9"], "bootstrap.peer.entry.run_bootstrap"),
    ],
)
def test_short_addresses_reach_every_command(words, target, monkeypatch):
    def stop(options, *_, **__):
        found.append(options)
        raise UsageError("stopped")

    found = []
    monkeypatch.setattr(f"atoll.{target}", stop)
    monkeypatch.setattr("atoll.bootstrap.peer.options.load_run", lambda *_: SimpleNamespace(folder=None))
    monkeypatch.setenv("ATOLL_LISTEN", "127.0.0.1:7 [::1]:8")
    assert run([*words, "--state", "state"]) == 2
    assert found[0].listen == ("/ip4/127.0.0.1/tcp/7", "/ip6/::1/tcp/8")
    assert "--announce" not in words or found[0].announce == ("/dns/a.example/tcp/9",)


@pytest.mark.parametrize(
    ("command", "target"),
    [("node", "node.runtime.life.run_node"), ("helper", "bootstrap.observer.entry.run_observer")],
)
def test_a_router_is_asked_only_with_the_option(command, target, monkeypatch):
    def stop(options):
        found.append(options.upnp)
        raise UsageError("stopped")

    found = []
    monkeypatch.setattr(f"atoll.{target}", stop)
    for words in ([], ["--upnp"]):
        assert run([command, ADDRESS, "--state", "state", *words]) == 2
    assert found == [False, True]


@pytest.mark.parametrize(
    "name", ["manifest_new.new", "plan.plan", "swarm.swarm", "data.show", "node.node", "doctor.doctor"]
)
def test_a_command_that_lists_its_options_forgets_none(name):
    [function] = ast.parse(inspect.getsource(pkgutil.resolve_name(f"atoll.cli.commands.{name}"))).body
    used = {node.id for statement in function.body for node in ast.walk(statement) if isinstance(node, ast.Name)}
    if used & {"read_flags", "PlanRequest"}:  # These take the arguments by their names.
        used |= {*FLAGS, "lr", "tokens", "epochs", "peers"}
    if "PlanRequest" in used:
        used |= {*FIELDS, *(field.name for field in fields(PlanRequest))}
        used |= set(re.findall(r'"(\w+)"', inspect.getsource(PlanRequest.read)))
    assert {argument.arg for argument in function.args.args} - used == set()


@pytest.mark.parametrize("words", [["--lr", "nan"], ["--lr", "inf"], ["--set", "inner.lr=nan"]])
def test_a_rate_that_is_no_number_is_not_taken_for_two_rates(words, tmp_path, capsys):
    assert run(["manifest", "new", "-o", str(tmp_path / "run.toml"), *words]) == 2
    assert words[1][-3:] in capsys.readouterr().err


def test_a_plan_refuses_two_rates_as_a_draft_does(capsys):
    assert run(["plan", "--preset", "demo", "--lr", "0.01", "--set", "inner.lr=0.02"]) == 2
    assert "different values" in capsys.readouterr().err
