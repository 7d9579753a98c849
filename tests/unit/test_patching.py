"""A test that replaces a private name must fail once that name is gone, instead of passing without its fault."""

import ast
import functools
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.patching import override

ROOT = Path(__file__).parents[2]
SOURCE = ("protocol", "node", "organiser", "bootstrap", "cli")
ASSIGNS_AN_ATTRIBUTE = re.compile(r"^\s*(?!self\.\w+ = )\S+\.\w+(, \S+)* = ", re.MULTILINE)
OF_LIBRARIES = {"_fork_exec", "_unpickler"}
STANDALONE = ("tests/forks/", "tests/releases/")
"""These files also run where the tests' helpers cannot be imported."""


def texts(*folders):
    return {file: file.read_text("utf-8") for folder in folders for file in sorted((ROOT / folder).rglob("*.py"))}


@functools.cache
def assignments():
    """Return where tests assign to an attribute of another object: the place, the target, and whether to a function."""
    found = []
    for file, text in texts("tests", "bench").items():
        if ASSIGNS_AN_ATTRIBUTE.search(text):
            found += [(f"{file.relative_to(ROOT)}:{line}", *rest) for line, *rest in assignments_in(ast.parse(text))]
    return found


def assignments_in(tree):
    nodes = list(ast.walk(tree))
    functions = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
    for node in nodes:
        for target in node.targets if isinstance(node, ast.Assign) else ():
            is_unpacked = isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple)
            pairs = zip(target.elts, node.value.elts, strict=False) if is_unpacked else [(target, node.value)]
            for attribute, value in pairs:
                if isinstance(attribute, ast.Attribute) and ast.unparse(attribute.value) not in ("self", "cls"):
                    is_function = isinstance(value, ast.Lambda) or getattr(value, "id", "") in functions
                    yield node.lineno, ast.unparse(attribute), is_function


def test_a_missing_attribute_cannot_be_overridden():
    owner = SimpleNamespace(due=None)
    override(owner, "due", len)
    assert owner.due is len
    with pytest.raises(AssertionError, match="no attribute is_due"):
        override(owner, "is_due", len)


@pytest.mark.slow
def test_functions_behind_private_names_are_replaced_with_override():
    places = [place for place, target, is_function in assignments() if is_function and "._" in target]
    assert [place for place in places if not place.startswith(STANDALONE)] == []


@pytest.mark.slow
def test_every_private_attribute_that_a_test_sets_exists():
    known = set(re.findall(r"(?:self\.|def |^ +)(_\w+)", "\n".join(texts(*SOURCE).values()), re.MULTILINE))
    known |= set(re.findall(r"(?:self\.|def )(_\w+)(?: =|:|\()", "\n".join(texts("tests", "bench").values())))
    names = {place: target.rpartition(".")[2] for place, target, _ in assignments()}
    private = {place: name for place, name in names.items() if re.match("_[a-z]", name)}
    assert {place: name for place, name in private.items() if name not in known | OF_LIBRARIES} == {}
