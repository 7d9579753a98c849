"""No two source files import each other, directly or through others, in functions and for type checking included."""

import graphlib

from ..support.source_tree import INSTALLED, PACKAGES, imports, sources


def test_the_files_have_no_import_cycle():
    paths = {
        ".".join(("atoll", *path.relative_to(INSTALLED).with_suffix("").parts)): path
        for package in PACKAGES
        for path in sources(package)
        if path.name != "__init__.py"
    }
    graph = {name: set(imports(path)) & set(paths) for name, path in paths.items()}
    assert len(list(graphlib.TopologicalSorter(graph).static_order())) == len(paths) > 200
