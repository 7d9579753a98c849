"""Saving, loading and exporting a model hold no second copy of it in RAM."""

import tracemalloc
from contextlib import closing

import numpy as np
import pytest
from safetensors.numpy import load_file

from atoll.node.models import export
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import ModelConfig
from atoll.protocol.base import vectors
from atoll.protocol.base.vectors import ROLES, Vectors
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.position import Position
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.messages import Head
from tests.traced_memory import least_of_two, tracing


@pytest.mark.slow
def test_no_step_of_an_offloading_node_allocates_a_byte_per_parameter(tmp_path, monkeypatch):
    monkeypatch.setattr(vectors, "SMALL", 0)
    monkeypatch.setattr(vectors, "PIECE", 1 << 14)
    config = ModelConfig.from_table({"preset": "tiny"})
    spec = spec_of(config)
    expected, layout = spec.initial(), ChunkLayout(spec.parameters, 1 << 14)
    position = Position(Head(bytes([1]) * 32, 1, 1, 1, 1), 0, 0)
    metadata = export.Metadata("00", "run", config.to_table(), 1, 1, 0, "00")
    GlobalState.fresh(layout, expected.copy()).set_blob(0, bytes(4 << 14))  # This loads the kernels.

    def peak_in(folder):
        store = Store.open(folder / "store", bytes(32), layout)
        store.vectors = Vectors(folder, ROLES)
        with closing(store), tracing():
            params = store.vectors.copy(expected)
            store.save_checkpoint(position, GlobalState(layout, params, params))
            store.save_residual(position.head.id, params)
            store.save_progress(position.head.id, params, "{}")
            path = export.save(folder / "checkpoints", params, metadata)
            loaded = [store.load().state.params, store.load(is_temporary=True).state.momentum]
            loaded += [store.load_residual(position.head.id), store.load_progress(position.head.id)[0]]
            peak = tracemalloc.get_traced_memory()[1]
        for found in (*loaded, export.load(path).params, spec.flatten(load_file(path))):
            assert np.array_equal(found, expected)
        return peak

    assert least_of_two(peak_in, tmp_path) < spec.parameters


def test_initial_weights_do_not_depend_on_the_size_of_the_pieces(monkeypatch):
    spec = spec_of(ModelConfig.from_table({"preset": "demo"}))
    whole = spec.initial()
    monkeypatch.setattr(vectors, "PIECE", 1000)
    assert spec.initial(np.ones_like(whole)).tobytes() == whole.tobytes()
