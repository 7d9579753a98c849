"""Commands read and write their files as UTF-8, whatever the locale."""

import os
import subprocess
import sys

import pytest

from ..support.locales import ASCII_LOCALE


@pytest.mark.slow
def test_a_manifest_keeps_its_name_in_an_ascii_locale(tmp_path):
    file = os.fsencode(tmp_path) + "/é.toml".encode()
    for arguments in (["new", "--name", "Zoë".encode(), "-o", file], ["show", file]):
        command = [sys.executable, "-m", "atoll", "manifest", *arguments]
        done = subprocess.run(command, env=os.environ | ASCII_LOCALE, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("Zoë".encode())
    with open(file, encoding="utf-8") as written:
        assert 'name = "Zoë"' in written.read()
