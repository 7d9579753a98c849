"""The options of ``atoll manifest new`` for robust merging and group scaling, and both settings in a comparison."""

import pytest

from atoll.__main__ import run
from atoll.organiser.compare.jobs import job
from atoll.organiser.compare.rows import Row
from atoll.organiser.compare.scenario import Scenario
from atoll.organiser.compare.simulate import simulate
from atoll.organiser.drafts.manifest_draft import read_draft
from atoll.protocol.rules.versions import PROTOCOL
from tests.support.manifests import new_manifest

SMALL = {"width": 16, "layers": 1, "heads": 2, "kv_heads": 2, "ffn": 24, "context": 16}


@pytest.fixture
def text(tmp_path):
    folder = tmp_path / "text"
    folder.mkdir()
    for number in range(60):
        (folder / f"{number}.txt").write_text(f"text number {number}: " + "the quick brown fox " * 20)
    return folder


def new(text, options):
    path = text.parent / "run.toml"
    return run(["manifest", "new", "-o", str(path), "--data", str(text), *options.split()]), path


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "wanted"),
    [
        ("", (True, True)),
        ("--no-robust", (False, True)),
        ("--no-group-scaling --codec lowrank", (True, False)),
        ("--no-robust --no-group-scaling", (False, False)),
    ],
)
def test_a_new_manifest_uses_both_unless_told_otherwise(text, options, wanted):
    code, path = new(text, options)
    manifest = read_draft(path, digest=False)
    assert (code, manifest.protocol, manifest.round.robust, manifest.outer.group_scaling) == (0, PROTOCOL, *wanted)


@pytest.mark.slow
def test_scaling_changes_a_comparison_only_if_groups_take_turns(text):
    def result(max_group, scaling):
        manifest = new_manifest(
            data=text,
            model=SMALL,
            inner_steps=3,
            batch=2,
            rounds=4,
            max_group=max_group,
            outer={"group_scaling": scaling},
        )
        wanted = job(Row("row", manifest, Scenario()), 0, None)
        return simulate(wanted.manifest, Scenario(), lambda done, total: None)["digest"]

    assert result(4, True) == result(4, False)
    assert result(2, True) != result(2, False)
