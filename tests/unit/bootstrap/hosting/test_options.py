"""The typed options of ``atoll host`` agree with its command line, and with what releases have stored."""

import json
from pathlib import Path
from typing import get_type_hints

import pytest
import typer

from atoll.__main__ import app
from atoll.bootstrap.hosting.folder import HostFolder, Settings
from atoll.bootstrap.hosting.options import BootstrapOptions, CallOptions, ObserverOptions, PlanArguments, ServerOptions
from atoll.cli.options.declarations import declaration
from atoll.protocol.base.errors import StateError
from atoll.protocol.rules.manifest import Manifest

RELEASED = sorted((Path(__file__).parents[3] / "fixtures").glob("v*/host/host.json"))


@pytest.fixture(scope="module")
def commands():
    return typer.main.get_command(app).commands


def test_every_option_has_a_field_of_its_type(commands):
    declared = {}
    for parameter in commands["host"].params:
        kind, _ = declaration(commands["host"], parameter)
        kind = kind if kind in (bool, int, float) else str
        declared[parameter.name] = (list[kind] if parameter.multiple else kind) | None
    assert get_type_hints(CallOptions) | get_type_hints(PlanArguments) | get_type_hints(ServerOptions) == declared


@pytest.mark.parametrize(
    ("group", "command"), [(PlanArguments, "plan"), (BootstrapOptions, "bootstrap"), (ObserverOptions, "observe")]
)
def test_a_command_takes_the_options_that_are_passed_on_to_it(commands, group, command):
    assert group.names() - {"name"} <= {parameter.name for parameter in commands[command].params}


@pytest.mark.parametrize("file", RELEASED, ids=lambda file: file.parts[-3])
def test_the_settings_of_a_release_are_saved_as_they_were(file, tmp_path):
    HostFolder(tmp_path).save(HostFolder(file.parent).load())
    assert json.loads(file.read_text()).items() <= json.loads((tmp_path / "host.json").read_text()).items()


def test_a_path_need_not_be_utf8(tmp_path):
    settings = Settings(planned=PlanArguments(data=["/caf\udce9"]), options=ServerOptions(key="/caf\udce9"))
    HostFolder(tmp_path).save(settings)
    assert HostFolder(tmp_path).load() == settings


@pytest.mark.parametrize(("name", "value"), [("lisen", ["1"]), ("every", "5"), ("peer", ["a\0"]), ("observer", 1)])
def test_an_edited_option_that_is_invalid_is_named(tmp_path, name, value):
    (tmp_path / "host.json").write_text(json.dumps({"options": {name: value}}))
    with pytest.raises(StateError, match=f"invalid option '{name}'"):
        HostFolder(tmp_path).load()


def test_a_false_or_empty_option_replaces_a_remembered_one():
    remembered = ServerOptions(observer=True, contact="me", every=5, device="cpu")
    given = ServerOptions(observer=False, contact="", every=0)
    assert given.over(remembered) == ServerOptions(observer=False, contact="", every=0, device="cpu")


@pytest.mark.slow
@pytest.mark.parametrize(("optimizer", "key"), [("muon", "lr"), ("adamw", "adamw_lr")])
def test_lr_sets_the_rate_of_a_new_run(host, optimizer, key):
    words = ["--preset=demo", "--gpu=cpu", "--tokens=1M", "--data=private", f"--optimizer={optimizer}"]
    first = host(*words, "--lr=0.0077")
    assert Manifest.load(first.server.folder.manifest).inner[key] == 0.0077
    assert host("--lr=7.7e-3").code == 0
    assert "another --lr" in host("--lr=0.001").errors[0]
