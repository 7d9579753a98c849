"""``atoll manifest`` on the drafts and the signed manifests of earlier releases."""

import asyncio
import json
import re
import shutil
import tomllib
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from atoll.__main__ import run
from atoll.organiser.drafts.manifest_draft import read_template
from atoll.organiser.drafts.tables import keys_of
from atoll.organiser.tuning.commands import examine
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.versions import PROTOCOL, RETIRED
from atoll.protocol.wire.identity import load_or_create_identity

FIXTURES = Path(__file__).parents[2] / "fixtures"
SIGNED = sorted([*FIXTURES.glob("v*/run.toml"), *FIXTURES.glob("v*/host/run.toml"), FIXTURES / "v2/module.toml"])
SIGN = ["manifest", "sign", "draft.toml", "--key", "owner.key"]
NOTE = "from an earlier atoll"
OWN_LAYOUT = """# My run.
protocol = 10
name = "mine"

[round]  # How we merge.
robust = true
check = true
strict = true

[data]
source = "text"
path = "text.txt"
sampling = 3

[access]
admit = "ticket"
steerable = true
"""


@pytest.fixture(autouse=True)
def _stored_files(tmp_path, monkeypatch):
    for name in ("draft.toml", "draft_manifest.toml", "run.toml", "text.txt"):
        shutil.copy(FIXTURES / "v1" / name, tmp_path)
    monkeypatch.chdir(tmp_path)


def assert_is_current(text):
    tables = tomllib.loads(text)
    assert tables["protocol"] == PROTOCOL
    assert set(keys_of(tables)).isdisjoint(RETIRED)
    assert run(["manifest", "check", "draft.toml"]) == 0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["draft.toml", "draft_manifest.toml"])
def test_a_stored_draft_is_shown_checked_and_signed_as_todays(name, capsys):
    chosen = re.sub(r'^admit = "open".*', 'admit = "open"', Path(name).read_text(), flags=re.MULTILINE)
    Path("draft.toml").write_text(chosen)
    assert run(["manifest", "show", "draft.toml", "--json"]) == 0
    shown = capsys.readouterr()
    assert (json.loads(shown.out)["protocol"], shown.err.count(NOTE)) == (PROTOCOL, 1)
    assert set(keys_of(json.loads(shown.out))).isdisjoint(RETIRED)
    assert run(["manifest", "check", "draft.toml"]) == 3
    assert "is complete, but" in capsys.readouterr().err
    assert run(SIGN) == 0
    assert capsys.readouterr().out.count(NOTE) == 1
    assert_is_current(Path("draft.toml").read_text())


@pytest.mark.parametrize("version", ["protocol = 10\n", ""])
def test_signing_removes_retired_fields_and_keeps_the_authors_layout(version):
    Path("draft.toml").write_text(OWN_LAYOUT.replace("protocol = 10\n", version))
    assert run(SIGN) == 0
    text = Path("draft.toml").read_text()
    assert_is_current(text)
    assert text.startswith("# My run.")
    assert text.index("[round]  # How we merge.") < text.index("[data]")
    assert Manifest.load("draft.toml").round.allowance == 1


def test_a_stored_draft_does_not_keep_the_pin_of_whole_files():
    old_pin = Manifest.load("run.toml").data["files"]
    draft = OWN_LAYOUT.replace("protocol = 10", "protocol = 12")
    Path("draft.toml").write_text(draft.replace("sampling = 3", f'sampling = 3\nfiles = "{old_pin}"\ncount = 1'))
    assert run(SIGN) == 0
    assert Manifest.load("draft.toml").data["files"] != old_pin


def test_a_draft_of_today_cannot_have_a_retired_field(capsys):
    Path("draft.toml").write_text(OWN_LAYOUT.replace("protocol = 10", f"protocol = {PROTOCOL}"))
    assert run(SIGN) == 3
    assert "round.check no longer exists" in capsys.readouterr().err


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("file", SIGNED, ids=lambda file: str(file.relative_to(FIXTURES)))
@pytest.mark.parametrize("command", ["show", "check"])
def test_a_signed_manifest_opens_and_names_the_upgrade(command, file, capsys):
    assert run(["manifest", command, str(file)]) == 0
    said = capsys.readouterr()
    assert Manifest.load(file).run_id.hex() in said.out
    assert "atoll run upgrade" in said.err
    assert command == "show" or "\nmodel: " in said.out


@pytest.fixture
def signed():
    """Sign the stored manifest with a key that the test has, and with a hash that no reader of today gives."""
    manifest = Manifest.load("run.toml").replace(data={"files": "1" * 64})
    text = manifest.sign(load_or_create_identity("owner.key")).to_toml()
    Path("draft.toml").write_text(text)
    return text


def test_signing_again_leaves_an_outdated_run_as_it_is(signed, capsys):
    assert run(SIGN) == 0
    assert Path("draft.toml").read_text() == signed
    assert "atoll run upgrade" in capsys.readouterr().err
    assert run([*SIGN[:-1], "other.key"]) == 2


@pytest.mark.parametrize("edit", [('name = "fixture"', 'name = "next"'), (r'signature = "\w+"', 'signature = ""')])
def test_an_edited_manifest_makes_a_new_run_whose_data_is_pinned_again(signed, edit, capsys):
    Path("draft.toml").write_text(re.sub(*edit, signed))
    assert run(SIGN) == 0
    assert "pinned again" in capsys.readouterr().out
    assert_is_current(Path("draft.toml").read_text())
    assert Manifest.load("draft.toml").data["files"] != "1" * 64


def test_a_swarm_starts_from_a_signed_manifest_with_todays_rules():
    assert read_template("run.toml").protocol == PROTOCOL


def test_a_typo_in_a_draft_is_not_taken_for_a_retired_field(capsys):
    Path("draft.toml").write_text('name = "run"\nround = {chek = true, quorun = 3}\naccess.steerabl = true\n')
    assert run(SIGN) == 3
    assert re.findall("did you mean '(\\w+)'", capsys.readouterr().err) == ["quorum"]


@pytest.mark.slow
@pytest.mark.parametrize("weights", ["v1/state", "v2/state", "v2/export", "v8/export"])
def test_a_new_run_continues_from_stored_weights(weights):
    shutil.copytree((FIXTURES / weights).parent, "old")
    start = f"old/{Path(weights).name}"
    assert run(["manifest", "new", "-o", "draft.toml", "--force", "--init-from", start, "--data", "private"]) == 0
    assert run(SIGN) == 0
    assert_is_current(Path("draft.toml").read_text())


def test_the_advice_for_an_outdated_run_names_the_upgrade(tmp_path):
    manifest = Manifest.load("run.toml")
    phase = Phase(manifest.run_id, manifest, manifest)
    client = Mock(read=AsyncMock(return_value=Mock(phase=phase)))
    verdict, tuning = asyncio.run(examine(client, tmp_path, 1.0))
    assert tuning is None
    assert "atoll run upgrade" in verdict.lines[0]
    assert verdict.fields["advice"]["explanation"] == verdict.lines
