"""What each codec declares about itself reaches the manifest."""

import ast
import re
from typing import get_args

import pytest

from atoll.protocol import codecs
from atoll.protocol.codecs import CODECS, DENSER, CodecName, Int4
from atoll.protocol.rules.versions import NEWEST_PROTOCOL, lowest_version

from ....releases.released import TREE

NAMES = [name for name, codec in CODECS.items() if codec.is_sparse or codec.has_factors]
"""The other names are also those of number formats, which code may compare."""


def test_the_manifest_offers_every_codec():
    assert get_args(CodecName) == tuple(CODECS)


def test_the_higher_densities_keep_their_version():
    assert {name: codec.protocol for name, codec in DENSER.items()} == {"sparse-128": 4, "sparse-256": 4}


@pytest.mark.parametrize("name", CODECS)
def test_a_manifest_gets_the_version_of_its_codec(name):
    assert lowest_version({"codec": {"name": name}}) == CODECS[name].protocol <= NEWEST_PROTOCOL


def test_a_codec_cannot_inherit_its_version():
    class Int3(Int4):
        name = "int3"

    with pytest.raises(TypeError, match="Int3 must set `protocol`"):
        codecs._by_name(Int3())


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
