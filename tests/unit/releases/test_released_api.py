"""The exports, attributes, events and Compose services of each release still exist.

Events are looked up in the sources here, because most need a fault. tests/real/test_released_node.py checks the fields
of the events that a run really writes.
"""

from __future__ import annotations

import ast
import importlib
import json
from pathlib import Path

import pytest

import atoll

from ...releases import record_api
from ...releases.record_attributes import instance_attributes

TREE = Path(__file__).parents[3]
RELEASES = {path.parent.name: json.loads(path.read_text()) for path in sorted(TREE.glob("tests/fixtures/*/api.json"))}

pytestmark = pytest.mark.parametrize("released", RELEASES.values(), ids=RELEASES)


@pytest.fixture(scope="module")
def parsed():
    return record_api.modules(TREE)


@pytest.fixture(scope="module")
def events(parsed):
    return record_api.events(parsed)


@pytest.fixture(scope="module")
def words(parsed):
    nodes = [node for module in parsed.values() for node in ast.walk(module)]
    return {word for node in nodes for key in ("arg", "id", "value") if type(word := getattr(node, key, None)) is str}


def test_every_exported_name_can_be_imported(released):
    assert set(released["exports"].get("atoll", [])) <= set(atoll.__all__)
    for name, exported in released["exports"].items():
        module = importlib.import_module(name)
        assert [each for each in exported if not hasattr(module, each)] == [], name


def test_the_supported_classes_keep_their_attributes(released):
    for name, attributes in released["attributes"].items():
        kind = getattr(atoll, name)
        assert set(attributes) <= {*instance_attributes(kind), *dir(kind)}, name


@pytest.mark.slow
def test_every_event_is_still_written_with_its_fields(released, events, words):
    assert released["events"].keys() - events.keys() == set()
    for name, fields in released["events"].items():
        # Fields that are passed in a variable can only be looked up among all words of the sources.
        assert set(fields) - {"**"} - (words if "**" in events[name] else set(events[name])) == set(), name


def test_the_compose_files_keep_their_services_ports_and_volumes(released):
    current = record_api.compose(TREE)
    for file, entries in released["compose"].items():
        assert set(entries) - set(current[file]) == set(), file
