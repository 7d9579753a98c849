"""The options of ``atoll manifest new`` for robust merging and group scaling, and both settings in a comparison."""

import pytest

from atoll.__main__ import run
from atoll.node.compare.jobs import job
from atoll.node.compare.rows import Row
from atoll.node.compare.scenario import Scenario
from atoll.node.compare.simulate import simulate
from atoll.node.organiser.drafts.manifest_draft import new_manifest, read_draft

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


@pytest.mark.slow_after(2)
@pytest.mark.parametrize(
    ("options", "wanted"),
    [
        ("", (10, True, True)),
        ("--no-robust", (10, False, True)),
        ("--no-group-scaling --codec lowrank --protocol 3", (3, True, False)),
        (
            "--no-robust --no-group-scaling --set access.steerable=false --set round.pace=slowest "
            "--set round.helpers=false --set round.nodes=0 --set data.sampling=1 --admit open",
            (1, False, False),
        ),
        ("--protocol 1 --admit open", (1, False, False)),
        ("--protocol 2 --admit open", (1, False, False)),
    ],
)
def test_a_new_manifest_uses_both_unless_told_otherwise(text, options, wanted):
    code, path = new(text, options)
    manifest = read_draft(path, digest=False)
    assert (code, manifest.protocol, manifest.round.robust, manifest.outer.group_scaling) == (0, *wanted)
    assert manifest.protocol > 1 or "robust =" not in path.read_text()


@pytest.mark.parametrize(
    ("options", "words"),
    [("--protocol 1 --admit open --robust", "--robust needs protocol 3"), ("--protocol 99", "speaks versions 1 to")],
)
def test_a_protocol_that_does_not_fit_is_refused(text, capsys, options, words):
    code, path = new(text, options)
    assert (code, path.exists()) == (2, False)
    assert words in capsys.readouterr().err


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
        return simulate(wanted.manifest, Scenario(), 0, lambda done, total: None)["digest"]

    assert result(4, True) == result(4, False)
    assert result(2, True) != result(2, False)
