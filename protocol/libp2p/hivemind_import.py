"""Packages that import their parts when these are asked for, not all of them at once.

The parts of hivemind that atoll uses, imported so that the import changes nothing else in the process.

All of hivemind brings torch and scipy with it: 3 s and 240 MB for every node, in which its parts for the network
need neither. So only these are imported (0.2 s). That also fixes the start method of ``multiprocessing``, renames the
log level WARNING, and puts a handler of its own on hivemind's loggers; all three are undone here.
"""

from __future__ import annotations

import ast
import contextlib
import importlib
import importlib.util
import logging
import multiprocessing
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType


def open_package(name: str) -> ModuleType:
    """Import the package ``name`` (and those that it lies in) so that what its ``__init__.py`` imports from elsewhere
    is imported at its first use.

    For packages that are collections of names: nothing but a docstring, ``from … import …`` and constants. Any other,
    or one that is imported already, is imported as ever. Raises ModuleNotFoundError.
    """
    if name in sys.modules:
        return sys.modules[name]
    outer, _, last = name.rpartition(".")
    if outer:
        open_package(outer)
    spec = importlib.util.find_spec(name)
    found = _parse_init(name, Path(spec.origin)) if spec is not None and spec.origin is not None else None
    if spec is None or found is None:
        return importlib.import_module(name)
    sources, constants = found
    module = importlib.util.module_from_spec(spec)
    vars(module).update(constants)

    def __getattr__(wanted: str) -> object:
        if wanted in sources:
            origin, original = sources[wanted]
            value = getattr(importlib.import_module(origin), original)
        else:
            # a module of the package: there as soon as all is imported, which is how others come to rely on it
            path = f"{name}.{wanted}"
            if wanted.startswith("__") or importlib.util.find_spec(path) is None:
                raise AttributeError(f"module {name!r} has no attribute {wanted!r}")
            value = importlib.import_module(path)
        setattr(module, wanted, value)
        return value

    vars(module)["__getattr__"] = __getattr__  # PEP 562
    sys.modules[name] = module
    if outer:
        setattr(sys.modules[outer], last, module)
    return module


def _parse_init(name: str, init: Path) -> tuple[dict[str, tuple[str, str]], dict[str, object]] | None:
    """Where each imported name of a package comes from, module and name there, and its constants.

    None for what is no package, or whose ``__init__.py`` does something else too, or names something like a module of
    the package, whose import would take the name's place.
    """
    if init.name != "__init__.py":
        return None
    sources: dict[str, tuple[str, str]] = {}
    constants: dict[str, object] = {}
    for node in ast.parse(init.read_bytes()).body:
        match node:
            case ast.ImportFrom(module=origin, names=names, level=level) if all(alias.name != "*" for alias in names):
                start = importlib.util.resolve_name("." * level + (origin or ""), name) if level else str(origin)
                sources |= {alias.asname or alias.name: (start, alias.name) for alias in names}
            case ast.Assign(targets=[ast.Name(id=constant)], value=ast.Constant(value=value)):
                constants[constant] = value
            case ast.Expr(value=ast.Constant()):
                pass
            case _:
                return None
    beside = {path.stem for path in init.parent.iterdir()}
    return None if beside & set(sources) else (sources, constants)


@contextlib.contextmanager
def _isolated_import() -> Iterator[None]:
    start_method = multiprocessing.get_start_method(allow_none=True)
    for package in ("hivemind", "hivemind.utils", "hivemind.dht"):
        open_package(package)
    yield
    if start_method is None:
        multiprocessing.set_start_method(None, force=True)
    logging.addLevelName(logging.WARNING, "WARNING")


with _isolated_import():
    import hivemind.hivemind_cli
    from hivemind.dht.node import DHTNode
    from hivemind.dht.protocol import DHTProtocol
    from hivemind.dht.routing import DHTID, RoutingTable
    from hivemind.p2p import P2P, P2PContext, P2PDaemonError, PeerID
    from hivemind.proto import dht_pb2, p2pd_pb2
    from hivemind.utils.logging import use_hivemind_log_handler
    from hivemind.utils.multiaddr import Multiaddr

use_hivemind_log_handler("nowhere")
logging.getLogger("hivemind").setLevel(logging.ERROR)  # its warnings are about what any stranger may send

P2PD = Path(hivemind.hivemind_cli.__path__[0]) / "p2pd"
"""The p2p daemon that comes with hivemind: a Go program around go-libp2p."""


__all__ = [
    "DHTID",
    "P2P",
    "P2PD",
    "DHTNode",
    "DHTProtocol",
    "Multiaddr",
    "P2PContext",
    "P2PDaemonError",
    "PeerID",
    "RoutingTable",
    "dht_pb2",
    "p2pd_pb2",
]
