"""Prints the public names of a source tree: ``python -m tests.releases.record_names TREE > public_names.json``.

Each module maps to its constants, functions, classes and their members. A callable is written as
``name(positional arguments * keyword-only arguments)``. ``tests/unit/releases/test_released_names.py`` reads the
result.
"""

from __future__ import annotations

import ast
import json
import sys
from pathlib import Path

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
    files = {path: path.relative_to(tree / "src/atoll") for path in (tree / "src/atoll").glob("[a-z]*.py")}
    for package in ("protocol", "node", "bootstrap"):
        files |= {path: path.relative_to(tree) for path in (tree / package).rglob("*.py")}
    modules = {}
    for path, relative in files.items():
        name = ".".join(relative.with_suffix("").parts).removesuffix(".__init__")
        if "._" not in name:
            body = ast.parse(path.read_text(encoding="utf-8")).body
            modules[name] = list(dict.fromkeys(filter(is_public, names(body))))
    return dict(sorted(modules.items()))


if __name__ == "__main__":
    lines = [f"{json.dumps(name)}: {json.dumps(entries)}" for name, entries in record(Path(sys.argv[1])).items()]
    print("{\n" + ",\n".join(lines) + "\n}")
