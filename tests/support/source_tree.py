"""The source files of the packages, and what they import."""

import ast
import functools
from collections.abc import Iterator
from pathlib import Path

import atoll

PACKAGES = ("protocol", "node", "organiser", "bootstrap", "cli")
INSTALLED = Path(atoll.__file__).resolve().parent


def sources(package: str) -> Iterator[Path]:
    yield from sorted((INSTALLED / package).rglob("*.py"))


@functools.cache
def imports(path: Path) -> tuple[str, ...]:
    """Return the absolute names of the modules that a file imports, including imports inside functions."""
    return tuple(_imports(path))


def _statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the statements at any depth. ``ast.walk`` is much slower, because it also visits every expression."""
    for block in ("body", "handlers", "cases", "orelse", "finalbody"):
        for statement in getattr(node, block, ()):
            yield statement
            yield from _statements(statement)


def _imports(path: Path) -> Iterator[str]:
    # The path may or may not go through the symlink, so the module name starts at the package's own folder.
    parts = path.with_suffix("").parts
    first = max(i for i, part in enumerate(parts) if part in PACKAGES and i > 0)
    package = ("atoll", *parts[first:-1])
    for node in _statements(ast.parse(path.read_text(encoding="utf-8"), str(path))):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else ()
            name = ".".join((*base, *((node.module,) if node.module else ())))
            yield name
            yield from (f"{name}.{alias.name}" for alias in node.names)
