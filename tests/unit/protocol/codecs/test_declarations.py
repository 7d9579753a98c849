"""What each codec declares about itself reaches the manifest."""

import ast
import re
from pathlib import Path
from typing import get_args

import pytest

from atoll.protocol.codecs import CODECS, CodecName

TREE = Path(__file__).parents[4]

NAMES = [name for name, codec in CODECS.items() if codec.is_sparse or codec.has_factors]
"""The other names are also those of number formats, which code may compare."""


def test_the_manifest_offers_every_codec():
    assert get_args(CodecName) == tuple(CODECS)


def lines_comparing_names(source):
    """Return the numbers of the lines that compare something with a codec's name, or match it."""
    if not re.search(f"[\"']({'|'.join(NAMES)})[\"']", source):
        return []
    comparisons = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Compare | ast.MatchValue)]
    parts = [part for comparison in comparisons for part in ast.walk(comparison)]
    return sorted({part.lineno for part in parts if isinstance(part, ast.Constant) and part.value in NAMES})


@pytest.mark.parametrize(
    "source", ['name == "sparse"', 'name not in ("int8", "lowrank")', 'match name:\n case "sparse": pass']
)
def test_a_comparison_of_names_is_found(source):
    assert lines_comparing_names(source)


def test_no_code_compares_the_name_of_a_codec():
    folders = [link for link in (TREE / "src/atoll").iterdir() if link.is_dir()]
    files = [file for folder in folders for file in folder.rglob("*.py")]
    found = [f"{file}:{line}" for file in files for line in lines_comparing_names(file.read_text(encoding="utf-8"))]
    assert files
    assert not found, "ask for a property of the codec instead, such as is_sparse or has_factors"
