import json

import pytest

from atoll.__main__ import run


@pytest.fixture
def atoll(capsys):
    """Return a function that calls a command with ``--json``, and returns its output."""

    def call(*arguments):
        capsys.readouterr()
        assert run([*arguments, "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    return call
