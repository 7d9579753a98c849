"""The manifest from which a local swarm starts."""

import pytest

from atoll.node.data.corpus import library_pins
from atoll.node.models.config import to_toml
from atoll.organiser.swarm.options import SwarmOptions
from atoll.organiser.swarm.template import template
from tests.support.manifests import new_manifest


@pytest.mark.slow
def test_a_manifest_from_another_python_gets_this_library(tmp_path, capsys):
    earlier = new_manifest().replace(data={"files": "0" * 64, "python": "3.11.7"})
    (tmp_path / "run.toml").write_text(to_toml(earlier))
    manifest = template(SwarmOptions(manifest=tmp_path / "run.toml"))
    assert manifest.data == earlier.data | library_pins()
    assert "standard library of Python 3.11.7" in capsys.readouterr().err
