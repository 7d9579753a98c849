"""Prints the Python interface of a source tree: ``python -m tests.releases.record_api TREE > api.json``.

That is ``atoll.__all__``, the attributes that the supported classes assign to ``self``, the events with their
fields, and the services of the Compose files. ``tests/unit/releases/test_recorded_api.py`` reads the result.
"""

import ast
import json
import sys
from collections import defaultdict
from pathlib import Path

import yaml

EVENT_WRITERS = ("event", "events", "_events", "write", "log", "_log")


def modules(tree):
    """Return the syntax tree of each module by its import path."""
    files = {path: path.relative_to(tree / "src/atoll") for path in (tree / "src/atoll").glob("*.py")}
    for package in ("protocol", "node", "organiser", "bootstrap", "cli"):
        files |= {path: path.relative_to(tree) for path in (tree / package).rglob("*.py")}
    names = {path: ".".join(("atoll", *relative.with_suffix("").parts)) for path, relative in sorted(files.items())}
    return {name.removesuffix(".__init__"): ast.parse(path.read_bytes()) for path, name in names.items()}


def exports(parsed):
    """Return ``atoll.__all__``."""
    values = {ast.unparse(node.targets[0]): node.value for node in parsed["atoll"].body if isinstance(node, ast.Assign)}
    return {"atoll": ast.literal_eval(values["__all__"])}


def supported(parsed):
    """Return the definitions of the names in ``atoll.__all__``. A class begins with what it inherits within atoll."""
    homes = [module for name, module in parsed.items() if ".api." in name or name.endswith((".errors", ".create_run"))]
    found = {
        node.name: node for home in homes for node in home.body if isinstance(node, ast.ClassDef | ast.FunctionDef)
    }

    def body(definition):
        bases = [found[name] for name in map(ast.unparse, definition.bases) if name in found]
        return [*(node for base in bases for node in body(base)), *definition.body]

    definitions = [found[name] for name in exports(parsed)["atoll"]]
    return [
        ast.ClassDef(each.name, [], [], body(each), []) if isinstance(each, ast.ClassDef) else each
        for each in definitions
    ]


def assigned(definition):
    """Return the public attributes that the methods of a class assign to ``self``."""
    bodies = [node for node in definition.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    targets = [node for body in bodies for node in ast.walk(body) if isinstance(node, ast.Attribute)]
    names = {node.attr for node in targets if isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self"}
    return sorted(name for name in names if not name.startswith("_"))


def attributes(parsed):
    """Return the instance attributes of the classes in ``atoll.__all__``."""
    return {each.name: assigned(each) for each in supported(parsed) if isinstance(each, ast.ClassDef)}


def passed(call):
    """Yield the fields that a call passes as keywords or in a dictionary. ``**`` stands for those it does not spell."""
    yield from (keyword.arg or "**" for keyword in call.keywords)
    for mapping in call.args[1:]:
        yield from (key.value if isinstance(key, ast.Constant) else "**" for key in getattr(mapping, "keys", [None]))


def events(parsed):
    """Return the fields with which each event is written."""
    found = defaultdict(set)
    for node in (node for module in parsed.values() for node in ast.walk(module)):
        if isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] in EVENT_WRITERS and node.args:
            first = node.args[0]
            for name in (first.body, first.orelse) if isinstance(first, ast.IfExp) else (first,):
                if isinstance(name, ast.Constant) and isinstance(name.value, str) and name.value.isidentifier():
                    found[name.value] |= set(passed(node))
    return {name: sorted(fields) for name, fields in sorted(found.items())}


def compose(tree):
    """Return the services of each Compose file with their published ports, and its volumes."""
    found = {}
    for path in sorted((tree / "docker").glob("compose*")):
        content = yaml.safe_load(path.read_bytes())
        found[path.name] = [f"volume {name}" for name in content.get("volumes", {})]
        for name, service in content["services"].items():
            found[path.name] += [f"service {name}", *(f"port {port} of {name}" for port in service.get("ports", []))]
    return found


if __name__ == "__main__":
    tree = Path(sys.argv[1])
    parsed = modules(tree)
    parts = {"exports": exports(parsed), "attributes": attributes(parsed), "events": events(parsed)}
    blocks = [
        f'"{title}": {{' + ",".join(f"\n  {json.dumps(key)}: {json.dumps(value)}" for key, value in part.items()) + "}"
        for title, part in (parts | {"compose": compose(tree)}).items()
    ]
    print("{" + ",\n".join(blocks) + "}")
