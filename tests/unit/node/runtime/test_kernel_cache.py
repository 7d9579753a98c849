"""When a node compiles its kernels, and where it keeps them."""

import numba
import pytest

from atoll.node.runtime.checks import preflight
from atoll.protocol.codecs import kernels


@pytest.mark.parametrize(("parameters", "compiles"), [(270_816, False), (1_000_000, True), (None, True)])
def test_only_a_small_model_skips_the_compiler_and_none_the_self_test(tmp_path, monkeypatch, parameters, compiles):
    calls = []
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(kernels, "configure", lambda **_: None)
    monkeypatch.setattr(kernels, "warm_up", lambda: calls.append("compile"))
    monkeypatch.setattr("atoll.protocol.diloco.selftest.self_test", lambda: calls.append("test"))
    assert preflight.has_to_compile(tmp_path, parameters) == compiles
    preflight.prepare(tmp_path, parameters)
    assert calls == (["compile", "test"] if compiles else ["test"])


def test_kernels_are_cached_in_the_state_folder_if_the_home_folder_is_unwritable(tmp_path, monkeypatch):
    (tmp_path / "home").touch()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    assert preflight.has_to_compile(tmp_path / "state")
    (cache,) = (tmp_path / "state/kernels").iterdir()
    (cache / "compiled").touch()
    assert not preflight.has_to_compile(tmp_path / "state")


def test_compiling_without_a_cache_needs_no_writable_folder(tmp_path, monkeypatch):
    (tmp_path / "home").touch()
    monkeypatch.setattr(numba, "njit", lambda *_, **__: lambda function: function)
    assert kernels.compile_kernels(cache=False, cache_dir=tmp_path / "home/kernels").name == "numba"
