"""Packages of others whose parts are imported when they are asked for."""

import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from atoll.protocol.libp2p.daemon.hivemind_import import open_package

Files = dict[str, str]


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[Files], None]]:
    """Writes modules that can be imported until the test's end."""
    monkeypatch.syspath_prepend(tmp_path)
    before = set(sys.modules)

    def write(files: Files) -> None:
        for name, text in files.items():
            path = tmp_path / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        importlib.invalidate_caches()

    yield write
    for name in set(sys.modules) - before:
        del sys.modules[name]


COLLECTION = {
    "outer_p/__init__.py": """'Names.'
from outer_p.heavy import Heavy as Big, other
from .light import feather
__version__ = "3"
""",
    "outer_p/heavy.py": "class Heavy: ...\nother = 1\n",
    "outer_p/light.py": "feather = 2\n",
    "outer_p/inner/__init__.py": "from ..heavy import Heavy\nfrom .tree import leaf\n",
    "outer_p/inner/tree.py": "leaf = 4\n",
}


def test_what_a_package_collects_is_imported_when_it_is_asked_for(package: Callable[[Files], None]) -> None:
    package(COLLECTION)
    inner = open_package("outer_p.inner")
    outer = sys.modules["outer_p"]
    assert outer.inner is inner
    assert outer.__version__ == "3"
    assert importlib.import_module("outer_p.inner.tree").leaf == inner.leaf == 4
    assert "outer_p.heavy" not in sys.modules
    assert outer.Big is inner.Heavy is importlib.import_module("outer_p.heavy").Heavy
    assert "outer_p.light" not in sys.modules
    assert outer.light.feather == outer.feather == 2
    assert open_package("outer_p") is outer is importlib.import_module("outer_p")
    assert not hasattr(outer, "missing")
    assert not hasattr(outer, "__wrapped__")
    with pytest.raises(ImportError, match="missing"):
        exec("from outer_p import missing")


@pytest.mark.parametrize(
    "line", ["import os.path", "seen = [1]", "from outer_p.light import *", "from .light import feather as light"]
)
def test_a_package_that_does_more_than_collect_is_imported_as_ever(package: Callable[[Files], None], line: str) -> None:
    package(COLLECTION | {"outer_p/__init__.py": f"from outer_p.heavy import other\n{line}\n"})
    assert open_package("outer_p").other == 1
    assert "other" in vars(sys.modules["outer_p"])
    assert "outer_p.heavy" in sys.modules


def test_what_is_not_there_is_said_as_ever() -> None:
    with pytest.raises(ModuleNotFoundError, match="no_such_package"):
        open_package("no_such_package.part")
