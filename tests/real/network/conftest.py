"""Fixtures for the tests that start p2p daemons."""

import tempfile
from pathlib import Path

import pytest


@pytest.fixture
def temporary(monkeypatch, tmp_path):
    """A temporary directory that other tests neither fill nor sweep. Its path is short enough for sockets.

    It requests ``tmp_path`` so that pytest has chosen its own base folder before, and not inside this one.
    """
    with tempfile.TemporaryDirectory(prefix="atest-", dir="/tmp", ignore_cleanup_errors=True) as folder:
        monkeypatch.setenv("TMPDIR", folder)
        monkeypatch.setattr(tempfile, "tempdir", None)
        yield Path(folder)
