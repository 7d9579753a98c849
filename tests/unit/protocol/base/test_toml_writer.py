"""Values written as TOML read back unchanged."""

import tomllib

import pytest

from atoll.protocol.base.toml_writer import toml_array, toml_value


@pytest.mark.parametrize("value", [True, -3, 1e-7, 1e22, "".join(map(chr, range(300))), [], [1, [2.5, "a"]]])
def test_values_read_back(value):
    assert tomllib.loads(f"a = {toml_value(value)}\nb = {toml_array([value, value])}") == {"a": value, "b": [value] * 2}


def test_only_arrays_of_several_items_take_several_lines():
    assert toml_array([]) == "[]"
    assert toml_array([(1, 2)]) == "[[1, 2]]"
    assert toml_array([(1, 2), (3,)]) == "[\n    [1, 2],\n    [3],\n]"


@pytest.mark.parametrize("value", [None, {}, [{}]])
def test_other_types_are_rejected(value):
    with pytest.raises(TypeError):
        toml_value(value)
