"""Prints the supported names of a source tree: ``python -m tests.releases.record_names TREE > public_names.json``.

The key ``""`` maps to the functions and classes in ``atoll.__all__`` and their members. A callable is written as
``name(positional arguments * keyword-only arguments)``. Every other key is a module that must stay importable. Only the
records of 0.1.0 and 0.2.0 list names for those. ``tests/unit/releases/test_released_names.py`` reads the result.
"""

from __future__ import annotations

import ast
import json
import sys
from pathlib import Path

from . import record_api

PROPERTIES = ("property", "cached_property", "setter")


def signature(function):
    if any(ast.unparse(decorator).rpartition(".")[2] in PROPERTIES for decorator in function.decorator_list):
        return function.name
    arguments = [argument.arg for argument in function.args.args if argument.arg not in ("self", "cls")]
    if function.args.kwonlyargs:
        arguments += ["*", *(argument.arg for argument in function.args.kwonlyargs)]
    return f"{function.name}({' '.join(arguments)})"


def names(body):
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            if "overload" not in map(ast.unparse, node.decorator_list):
                yield signature(node)
        elif isinstance(node, ast.ClassDef):
            yield node.name
            yield from (f"{node.name}.{member}" for member in names(node.body) if "." not in member)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                parts = target.elts if isinstance(target, ast.Tuple) else [target]
                yield from (part.id for part in parts if isinstance(part, ast.Name))


def is_public(entry):
    first, _, member = entry.partition("(")[0].partition(".")
    return not first.startswith("_") and (member == "__init__" or not member.startswith("_"))


def record(tree):
    parsed = record_api.modules(tree)
    entries = {entry.partition("(")[0]: entry for entry in names(record_api.supported(parsed)) if is_public(entry)}
    paths = sorted(name.removeprefix("atoll.") for name in parsed if name != "atoll" and "._" not in name)
    return {"": list(entries.values())} | {path: [] for path in paths}


if __name__ == "__main__":
    lines = [f"{json.dumps(name)}: {json.dumps(entries)}" for name, entries in record(Path(sys.argv[1])).items()]
    print("{\n" + ",\n".join(lines) + "\n}")
