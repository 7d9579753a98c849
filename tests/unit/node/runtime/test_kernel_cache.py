"""A node whose home folder cannot be written uses the compiled kernels too."""

import numba

from atoll.node.runtime.checks import preflight
from atoll.protocol.codecs import kernels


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
