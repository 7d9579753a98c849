"""Signs manifests with the command line, and writes their checkpoints."""

import numpy as np
import pytest

from atoll.__main__ import run
from atoll.node.models import export as checkpoints
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.protocol.rules.manifest import Manifest


@pytest.fixture
def sign(tmp_path, small_corpus, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def signed(*options, name="run"):
        assert run(["manifest", "new", "-o", f"{name}.toml", "--data", str(small_corpus), *map(str, options)]) == 0
        assert run(["manifest", "sign", f"{name}.toml", "--key", "owner.key"]) == 0
        return Manifest.load(f"{name}.toml")

    return signed


def initial(manifest):
    return spec_of(read_model_table(manifest.model)).initial()


def finish(manifest, folder):
    """Write a checkpoint with other weights than the initial ones, and return them."""
    params = initial(manifest) + np.float32(0.01)
    metadata = checkpoints.Metadata(manifest.run_id.hex(), "run", dict(manifest.model), 3, 2, 99, "0" * 64)
    checkpoints.save(folder, params, metadata, provenance=checkpoints.Provenance.of(manifest, "", {}))
    return params
