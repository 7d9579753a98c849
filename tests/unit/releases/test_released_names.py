"""Every module of each release still imports, and its recorded names keep their arguments."""

from __future__ import annotations

import importlib
import inspect
import json
import subprocess
import sys
from pathlib import Path

import pytest

from atoll import _old_attributes
from atoll._moved import MODULES, RENAMED
from tests.support.source_tree import PACKAGES, imports, sources


def released_names():
    """Return the names that any release recorded for each module."""
    found = {}
    for path in sorted((Path(__file__).parents[2] / "fixtures").glob("*/public_names.json")):
        for name, entries in json.loads(path.read_text()).items():
            found.setdefault(name, set()).update(entries)
    return found


RELEASED = released_names()


def current_keywords(kind, by_position, by_keyword):
    """Return the current names of a constructor's released arguments, after checking that it takes the old ones."""
    renamed = getattr(getattr(_old_attributes, kind.__name__, None), "_old_keywords", {})
    if not renamed.keys() & {*by_position, *by_keyword}:
        return by_position, by_keyword
    # Python reports the first keyword that it does not know, before the constructor runs.
    with pytest.raises(TypeError, match="unexpected keyword argument 'last'"):
        kind(**dict.fromkeys([*by_position, *by_keyword, "last"]))
    return [renamed.get(name, name) for name in by_position], [renamed.get(name, name) for name in by_keyword]


@pytest.mark.parametrize("name", RELEASED)
def test_released_names_and_arguments_exist(name):
    module = importlib.import_module(f"atoll.{name}" if name else "atoll")
    for entry in sorted(RELEASED[name]):
        path, is_callable, arguments = entry.removesuffix(")").partition("(")
        first, _, member = path.partition(".")
        found = getattr(module, first)
        if member:
            if any(member in vars(base).get("__annotations__", {}) for base in found.__mro__):
                continue
            found = getattr(found, member)
        if is_callable:
            by_position, _, by_keyword = (part.split() for part in arguments.partition("*"))
            if member == "__init__":
                by_position, by_keyword = current_keywords(getattr(module, first), by_position, by_keyword)
            parameters = [p for p in inspect.signature(found).parameters.values() if p.name not in ("self", "cls")]
            positional = [p.name for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD]
            assert positional[: len(by_position)] == by_position, entry
            assert set(by_keyword) <= {p.name for p in parameters}, entry
            added = [p for p in parameters if p.name not in by_position + by_keyword]
            named = [p for p in added if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
            assert all(p.default is not p.empty for p in named), f"{entry} has a new required argument"


def test_an_old_path_gives_the_module_object_of_the_new_path():
    for old, new in MODULES.items():
        module = importlib.import_module(f"atoll.{old}")
        assert module is importlib.import_module(f"atoll.{new}")
        assert module.__spec__.name == f"atoll.{new}"


def test_every_form_of_import_works_in_a_new_process():
    script = (
        "from atoll.protocol.fragments import Accounts\n"
        "from atoll.protocol import errors\n"
        "from atoll.protocol.wire.ticket import Seat\n"
        "import atoll.protocol.digest\n"
        "print(Accounts.__name__, errors.__name__, Seat.__name__, atoll.protocol.digest.__name__)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["Accounts", "atoll.protocol.base.errors", "Badge", "atoll.protocol.base.digest"]


@pytest.mark.slow
@pytest.mark.cold
def test_a_module_that_has_left_a_moved_package_is_imported_from_it():
    """An earlier import by the full path would hide a failure, so this needs a new process."""
    lines = []
    for old, new in MODULES.items():
        package, _, name = old.rpartition(".")
        if package.startswith("protocol.") and package in MODULES and new != f"{MODULES[package]}.{name}":
            lines.append(f"from atoll.{package} import {name}; assert {name}.__name__ == 'atoll.{new}'")
    assert lines
    subprocess.run([sys.executable, "-c", "\n".join(lines)], check=True)


def test_atoll_itself_uses_no_old_path():
    for package in PACKAGES:
        for path in sources(package):
            assert not {name.removeprefix("atoll.") for name in imports(path)} & set(MODULES), path


def test_atoll_itself_imports_no_old_name():
    old_names = {f"atoll.{module}.{name}" for module, names in RENAMED.items() for name in names}
    for package in PACKAGES:
        for path in sources(package):
            assert not set(imports(path)) & old_names, path


@pytest.mark.slow
def test_a_moved_program_still_runs():
    done = subprocess.run([sys.executable, "-m", "atoll.node.runtime.device_survey"], capture_output=True, check=True)
    assert b'"gpus"' in done.stdout
