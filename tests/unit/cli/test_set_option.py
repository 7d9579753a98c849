"""``--set table.key=value`` of ``atoll manifest new``, ``plan`` and ``swarm``, and its parser."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.node.models.config import manifest_fields
from atoll.organiser.drafts.manifest_draft import read_draft
from atoll.organiser.drafts.settings import COMPUTED, REMOVED, read_settings
from atoll.organiser.swarm.budget import Costs
from atoll.organiser.swarm.template import fitted, template
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.toml_writer import toml_value
from atoll.protocol.rules.tables.audit_section import AuditSection
from atoll.protocol.rules.tables.tuning_section import TuningSection
from atoll.protocol.rules.versions import RETIRED
from tests.support.manifests import new_manifest

PEER = "12D3KooWEf4pGWFL3233RVpMdZF32GuJjH7D7JWxJkCqX7qxVgxq"
NEW = "manifest new --force"
PLAN = "plan --up 20Mbit --json"


@pytest.fixture(autouse=True)
def in_folder_with_text(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("text").mkdir()
    Path("text/a.txt").write_text("".join(f"line {number}\n" for number in range(9000)))


def words(line):
    """Split a command line, in which a word with ``=`` stands for a ``--set``."""
    return [part for word in line.split() for part in (["--set", word] if "=" in word else [word])]


def drafted(line, command=NEW):
    assert run(words(f"{command} -o run.toml {'' if 'data' in line else '--data text'} {line}")) == 0
    return read_draft("run.toml", digest=False)


@pytest.fixture
def swarm(monkeypatch):
    """Return a function that gives the manifest of a swarm on a slow machine, without starting the swarm."""
    found = []

    def prepare(options, on_folder):
        found.append((options, fitted(template(options), options, Costs(step=1.0, evaluation=1.0), cores=2)))
        return 0

    def started(line):
        assert run(words(f"swarm --data text {line}")) == 0
        return found[-1]

    monkeypatch.setattr("atoll.organiser.swarm.command.run_swarm", prepare)
    return started


@pytest.mark.slow_after(3)
@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("name=1M", "1M"),
        ('name="a=b"', "a=b"),
        ("Round.Max-Group=8", 8),
        ("budget.rounds=1.5k", 1500),
        ("inner.lr=1e-3", 0.001),
        ("round.robust=False", False),
        ("round.silence=1.5m", 90),
        ("round.silence=7", 7),
        ("round.every=5m round.by=TIME", 300),
        ("round.every=5m round.by=tokens", 5_000_000),
        ("model.preset=10M", "10m"),
        ("model.base_dtype=NF4", "nf4"),
        ('access.peers=["a","b"]', ["a", "b"]),
        ("access.peers=[a,b]", ["a", "b"]),
        ("access.peers=a", ["a"]),
        ("access.peers=[]", []),
        ("round.quorum=3 round.quorum=3", 3),
    ],
)
def test_values_are_read_by_the_type_of_their_field(line, value):
    assert read_settings(line.split())[line.partition("=")[0].lower().replace("-", "_")] == value


def test_every_field_takes_its_own_value_or_is_computed():
    tables = new_manifest(data="private", stages={"count": 2}, digest=False).model_dump()
    tables["tuning"] = TuningSection().model_dump()
    tables["audit"] = AuditSection().model_dump()
    for key in manifest_fields().keys() - {*COMPUTED, *REMOVED}:
        table, _, name = key.rpartition(".")
        if (value := (tables[table] if table else tables).get(name)) is not None:
            assert read_settings([f"{key}={toml_value(value)}"])[key] == ([] if value == () else value)


@pytest.mark.slow_after(3)
@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("round.quorom=3", "did you mean round.quorum"),
        ("rund.quorom=3", "did you mean round.quorum"),
        ("round.H=3", "did you mean round.inner_steps"),
        ("lr=3", "did you mean inner.lr or outer.lr"),
        ("budget=3", "is a table.*budget.rounds"),
        ("round.quorum", "has no value"),
        ("round.quorum=0", "at least 1 and at most 256.*the default is 2"),
        ("round.quorum=1.5", "a whole number"),
        ("inner.lr=nan", "above 0 and at most 10.*the default is 0.02"),
        ("inner.grad_clip=inf", "a number"),
        ("codec.name=int5", "float32, float16, int8.*the default is int8; did you mean int"),
        ("round.silence=5h", "seconds that is at least 0.1 and at most 120"),
        ("round.every=5m", "a unit only if"),
        ("round.robust=maybe", "true or false"),
        ("round.max_lease=auto", "leave it out"),
        ("access.peers=[1]", "a list"),
        ("round.quorum=3 round.quorum=4", "set twice, to 3 and 4"),
        ("state.theta0=0", "state.theta0 is computed"),
        ("data.files=0", "data.files is computed"),
        ("signature=0", "signature is computed"),
    ],
)
def test_a_bad_setting_is_explained(line, message):
    with pytest.raises(UsageError, match=message):
        read_settings(line.split())


@pytest.mark.slow_after(3)
@pytest.mark.parametrize(
    ("flags", "settings"),
    [
        ("--preset 10m --batch 3 -H 20 --tokens 9M", "model.preset=10m inner.batch=3 round.inner_steps=20 --tokens 9M"),
        ("--codec sparse --rounds 9 --name x --seed 4", "codec.name=sparse budget.rounds=9 name=x model.seed=4"),
        (
            "--optimizer adamw --lr 1e-3 --admit open",
            "inner.optimizer=adamw inner.adamw_lr=1e-3 access.admit=open",
        ),
        ("--optimizer adamw --lr 1e-3", "inner.optimizer=adamw --lr 1e-3"),
        ("--no-robust --no-group-scaling --decay wsd", "round.robust=no outer.group_scaling=no inner.decay=wsd"),
        ("--by time --every 120 --context 64", "round.by=time --every 2m model.context=64"),
        ("--stages 2 --activations float32", "stages.count=2 stages.activations=float32"),
        ("--data text", "data.path=text"),
        ("--data private", "data.source=private"),
    ],
)
def test_a_setting_writes_the_same_draft_as_its_flag(flags, settings):
    drafted(flags)
    wanted = Path("run.toml").read_text()
    drafted(settings)
    assert Path("run.toml").read_text() == wanted


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "round.max_lease=9000 round.weight_cap=1M round.stale=keep state.chunk=8192",
        "model.heads=6 model.kv_heads=3 model.tied=true",
        "--tokens 9M outer.lr=0.5 inner.warmup=0.1 inner.final_lr=0.2",
        "model.cuts=1 stages.in_flight=2",
        f"access.admit=list access.peers=[{PEER}] round.quorum=1",
        "--data text data.val_tokens=500",
        "access.admit=open",
    ],
)
def test_signing_keeps_what_was_set(line):
    drafted(line)
    assert run(["manifest", "sign", "run.toml", "--key", "owner.key"]) == 0
    tables = read_draft("run.toml").model_dump(mode="json")
    for key, value in read_settings(word for word in line.split() if "=" in word).items():
        table, _, name = key.rpartition(".")
        assert (tables[table] if table else tables)[name] == value


@pytest.mark.slow_after(3)
@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        (f"{NEW} --codec int8 codec.name=int4", 2, "--codec and --set"),
        (f"{NEW} --optimizer adamw --lr 0.1 inner.adamw_lr=0.2", 2, "--lr and --set"),
        (f"{NEW} --tokens 1M budget.rounds=5", 2, "both set the length"),
        (f"{NEW} --tokens 1M round.grace=0.1", 2, "round.grace = 0.1 has no effect"),
        (f"{NEW} --stages 2 model.tied=true", 2, "model.tied = true has no effect"),
        (f"{NEW} round.allowance=0", 2, "round.robust needs round.allowance"),
        (f"{NEW} data.source=hub", 2, "whose source is text"),
        (f"{NEW} round.mix=0.3", 3, "round.mix = 0.3"),
        (f"{PLAN} --preset 10m budget.rounds=5", 2, "--tokens"),
        (f"{PLAN} --preset 10m codec.name=lowrank", 2, "cannot be planned"),
        (f"{PLAN} --preset 10m round.quorum=5", 2, "exceeds the 4"),
        ("swarm round.quorum=5", 2, "start more nodes"),
        ("swarm access.admit=ticket", 2, "admits any node"),
        ("swarm --minutes 2 budget.rounds=5", 2, "both set the length"),
        ("swarm --manifest run.toml outer.lr=1", 2, "--manifest already"),
    ],
)
def test_a_conflict_is_refused(line, code, message, capsys):
    assert run(words(f"{line} --data text")) == code
    assert message in capsys.readouterr().err
    assert [path.name for path in Path().iterdir()] == ["text"]


@pytest.mark.slow_after(3)
@pytest.mark.parametrize(
    ("line", "message"),
    [
        (f"{NEW} inner.optimizer=adamw inner.lr=0.1", "inner.lr = 0.1 has no effect"),
        (f"{NEW} --by steps --tokens 1M", "--by steps has no effect"),
        (f"{NEW} outer.optimizer=delayed-nesterov --epochs 1", ""),
        (f"{PLAN} --preset 10m outer.lr=0.5", "outer.lr has no effect without -o"),
        (f"{PLAN} --parameters 1B model.width=64", "the prediction ignores model.width"),
    ],
)
def test_an_unused_setting_gets_a_warning(line, message, capsys):
    assert run(words(f"{line} --data text")) == 0
    error = capsys.readouterr().err
    error = error.replace("atoll: warning: this data is small, so all is trained; validation needs --val-data\n", "")
    assert message in error if message else not error


@pytest.mark.parametrize("key", ["protocol", *RETIRED])
def test_a_removed_setting_is_refused_and_never_suggested(key, capsys):
    assert run(words(f"{NEW} {key}=1")) == 2
    assert f"{key} no longer exists" in capsys.readouterr().err
    for typed in (key[:-1], f"x.{key.rpartition('.')[2]}"):
        with pytest.raises(UsageError) as error:
            read_settings([f"{typed}=1"])
        assert key not in str(error.value).removeprefix(repr(typed))


@pytest.mark.slow
def test_a_plan_predicts_with_its_settings_and_writes_them(capsys):
    def planned(line):
        assert run(words(f"{PLAN} {line}")) == 0
        return json.loads(capsys.readouterr().out)

    usual = planned("--preset 10m --mtbf 1h --codec float32 --overlap 0")
    same = "model.preset=10m --mtbf 1h codec.name=float32 round.overlap=0"
    assert planned(same) == usual
    assert planned(f"{same} round.silence=2m")["goodput"] < usual["goodput"]
    deeper = planned(f"{same} model.layers=16")["parameters"]
    manifest = drafted(f"{same} model.layers=16 round.quorum=3 round.by=steps", PLAN)
    assert manifest.state.parameters == deeper > usual["parameters"]
    assert (manifest.round.quorum, manifest.round.by, manifest.codec.name) == (3, "steps", "float32")


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "--nodes 4 --rounds 9",
        "--nodes 4 --tokens 1M",
        "--nodes 12 --tokens 1M round.robust=false",
        "--nodes 4 --tokens 1M round.overlap=0",
        "--nodes 4 --tokens 1M budget.by=tokens",
        "--nodes 4 --tokens 1M round.merge=eager round.eager=0.6",
        "--nodes 4 --tokens 1M --stages 2",
    ],
)
def test_a_swarm_has_the_rules_of_a_run_that_is_drafted_with_its_options(swarm, line):
    line += " -H 50 --batch 8"
    _, local = swarm(line)
    hosted = drafted(line)
    assert (local.round, local.budget) == (hosted.round, hosted.budget)
    assert local.outer.group_scaling


def test_a_swarm_with_a_budget_takes_the_setting_that_counts_its_tokens(swarm):
    _, manifest = swarm("--tokens 1M budget.by=tokens")
    assert manifest.trains_through


@pytest.mark.parametrize(("line", "quorum"), [("--nodes 1", 1), ("--nodes 9", 3)])
def test_the_nodes_of_a_swarm_reach_its_quorum(swarm, line, quorum, capsys):
    _, manifest = swarm(line)
    assert manifest.round.quorum == quorum
    assert "no effect" not in capsys.readouterr().err


def test_a_swarm_keeps_its_settings(swarm):
    options, manifest = swarm("stages.count=2 budget.rounds=3 round.max_group=2 round.robust=true name=x")
    assert (options.nodes, options.rounds) == (4, 3)
    assert (manifest.round.max_group, manifest.round.robust, manifest.name) == (2, True, "x")
    assert swarm("model.layers=1")[1].round.inner_steps == swarm("--context 64")[1].round.inner_steps < 50
    rules = swarm("model.layers=1 round.max_lease=9000")[1].round
    assert (rules.inner_steps, rules.max_lease) == (50, 9000)


@pytest.mark.slow
def test_a_new_codec_and_a_new_field_need_no_change_to_a_command():
    script = """
import sys, typing
from atoll.__main__ import run
assert run(["--help"]) == 0 and "pydantic" not in sys.modules
from pydantic.fields import FieldInfo
from atoll.protocol.rules.tables.codec_section import CodecSection
CodecSection.model_fields["name"].annotation = typing.Literal["int8", "int2"]
CodecSection.model_fields["bits"] = FieldInfo(annotation=int, default=2)
run(["manifest", "new", "--help"])
run(["plan", "--codec", "INT2", "--set", "codec.bits=many"])
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert "--codec int8|int2" in done.stdout
    assert "codec.bits: expected a whole number, found 'many'; the default is 2" in done.stderr
