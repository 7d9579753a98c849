"""The guide's table of current models is what the code gives."""

import json

import pytest

from tests import model_table
from tests.support.current_models import MODELS


def test_the_table_is_current():
    found = model_table.TABLE.search(model_table.GUIDE.read_text("utf-8"))
    assert found[0] == model_table.table(), "run python -m tests.model_table"


@pytest.mark.long
@pytest.mark.parametrize("name", MODELS)
def test_its_counts_and_exports_are_those_of_the_installed_transformers(name, tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    stored = json.loads(model_table.FACTS.read_text("utf-8"))[name]
    assert model_table.facts_of(name, tmp_path / "model") == stored, "run python -m tests.model_table --count"
