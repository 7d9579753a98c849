"""The recorded exports, attributes, events and Compose services still exist.

Events are looked up in the sources here, because most need a fault. tests/real/test_json_outputs.py checks the fields
of the events that a run really writes.
"""

import ast
import json

import pytest

import atoll

from ...releases import record_api
from ...releases.released import INTERFACE, TREE

RECORDED = json.loads((INTERFACE / "api.json").read_text())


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


def test_every_exported_name_is_still_exported():
    assert set(RECORDED["exports"]["atoll"]) <= set(atoll.__all__)


@pytest.mark.slow
def test_the_supported_classes_keep_their_attributes(parsed):
    assigned = record_api.attributes(parsed)
    for name, attributes in RECORDED["attributes"].items():
        assert set(attributes) <= {*assigned[name], *dir(getattr(atoll, name))}, name


@pytest.mark.slow
def test_every_event_is_still_written_with_its_fields(events, words):
    assert RECORDED["events"].keys() - events.keys() == set()
    for name, fields in RECORDED["events"].items():
        # Fields that are passed in a variable can only be looked up among all words of the sources.
        assert set(fields) - {"**"} - (words if "**" in events[name] else set(events[name])) == set(), name


@pytest.mark.slow
def test_the_compose_files_keep_their_services_ports_and_volumes():
    current = record_api.compose(TREE)
    for file, entries in RECORDED["compose"].items():
        assert set(entries) - set(current[file]) == set(), file
