"""The density that a new ``sparse`` run gets, and what becomes of it in drafts and comparisons."""

import pytest

from atoll.__main__ import run
from atoll.organiser.compare.rows import changed
from atoll.organiser.drafts.manifest_draft import draft_text, read_draft


def new(tmp_path, *words):
    path = tmp_path / "run.toml"
    assert run(["manifest", "new", "-o", str(path), "--preset", "tiny", "--codec", "sparse", *words]) == 0
    return path


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("words", "density", "rate"),
    [
        ([], 256, 1.0),
        (["--tokens", "4M", "--peers", "4"], 256, 1.0),
        (["--tokens", "4M", "--peers", "16"], 256, 2.0),
        (["--set", "codec.density=64"], 64, 1.0),
    ],
)
def test_defaults(tmp_path, words, density, rate):
    path = new(tmp_path, *words)
    manifest = read_draft(path)
    assert (manifest.codec.density, manifest.outer.lr) == (density, rate)
    path.write_text(draft_text(manifest))
    assert read_draft(path) == manifest


@pytest.mark.slow
def test_the_density_goes_with_the_codec(tmp_path):
    path = new(tmp_path)
    assert changed(read_draft(path), {"codec": {"name": "float32"}}).codec.format == "float32"
    path.write_text(path.read_text().replace('name = "sparse"', 'name = "int4"'))
    assert read_draft(path).codec.format == "int4"
