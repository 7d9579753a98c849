"""Tests of the repository's layout."""

import re
import subprocess
from pathlib import Path

import pytest

TREE = Path(__file__).resolve().parents[2]
TEST_IMPORT = re.compile(
    r"""^[ "]*(?:
        from\ [\w.]*\btest_\w+\ import
        | from\ [\w.]+\ import\ (?:\([^)]*|[\w, ]*)\btest_\w+
        | import\ [\w.]*\btest_\w+
    )""",
    re.MULTILINE | re.VERBOSE,
)


@pytest.fixture(scope="module")
def files():
    """Return the files that git tracks or would add."""
    if not (TREE / ".git").exists():
        pytest.skip("needs a git checkout")
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.run(command, cwd=TREE, capture_output=True, text=True, check=True).stdout.split("\0")
    return [Path(name) for name in names if (TREE / name).is_file()]


@pytest.mark.slow
def test_no_module_imports_from_a_test_file(files):
    found = [
        f"{file}: {match[0].strip()}"
        for file in files
        if file.suffix == ".py"
        # A test may start a process that imports the test's own file.
        for match in TEST_IMPORT.finditer((TREE / file).read_text(encoding="utf-8"))
        if not re.search(rf"\b{file.stem}\b", match[0])
    ]
    assert found == [], "move what tests share into a module that is named for it"


@pytest.mark.parametrize(
    ("text", "is_found"),
    [
        ("from ..a.test_b import c", True),
        ("    from tests.test_b import c", True),
        ("from . import a, test_b", True),
        ("from .a import (\n    b,\n    test_c,\n)", True),
        ("import tests.a.test_b", True),
        ("from .selftest import self_test\n\n\ndef test_a(): ...", False),
    ],
)
def test_every_form_of_import_is_found(text, is_found):
    assert bool(TEST_IMPORT.search(text)) == is_found
