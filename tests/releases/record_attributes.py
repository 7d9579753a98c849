"""Prints the instance attributes of every public class of the atoll on ``PYTHONPATH``.

    PYTHONPATH=TREE/src python -m tests.releases.record_attributes > attributes.json

Only 0.1.0 and 0.2.0 promise all their classes. ``tests/unit/releases/test_released_attributes.py`` reads the result.
"""

from __future__ import annotations

import ast
import functools
import importlib
import json
import sys
from pathlib import Path

import atoll

from . import record_api


@functools.cache
def definitions(module_name):
    """Return the syntax tree of each class of an imported module."""
    module = ast.parse(Path(sys.modules[module_name].__file__).read_bytes())
    return {node.name: node for node in module.body if isinstance(node, ast.ClassDef)}


def instance_attributes(kind):
    """Return the public attributes that a class and its bases within atoll assign to ``self``."""
    bases = [base for base in kind.__mro__ if base.__module__.startswith("atoll.")]
    return {name for base in bases for name in record_api.assigned(definitions(base.__module__)[base.__name__])}


def record():
    """Return the instance attributes by ``module:Class``."""
    found = {}
    for path, module in record_api.modules(Path(atoll.__file__).parents[2]).items():
        for node in module.body:
            if isinstance(node, ast.ClassDef) and "._" not in f"{path}.{node.name}":
                kind = getattr(importlib.import_module(path), node.name)
                found[f"{path}:{node.name}"] = sorted(instance_attributes(kind))
    return {name: attributes for name, attributes in found.items() if attributes}


if __name__ == "__main__":
    lines = [f"{json.dumps(name)}: {json.dumps(attributes)}" for name, attributes in record().items()]
    print("{\n" + ",\n".join(lines) + "\n}")
