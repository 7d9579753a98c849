"""Imports the parts of hivemind that atoll uses, without side effects on the rest of the process.

Importing all of hivemind loads torch and scipy, which costs 3 s and 240 MB. Its networking modules need neither and
load in 0.2 s, so :func:`open_package` makes the enclosing packages lazy.

Importing hivemind also fixes the start method of ``multiprocessing``, renames the log level WARNING, and installs a log
handler. This module undoes all three.
"""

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
    """Import the package ``name`` and its parents, deferring the imports in each ``__init__.py`` until first use.

    This works for an ``__init__.py`` that contains only a docstring, ``from … import …`` statements and constants. Any
    other package, or one that is already loaded, is imported normally.

    Raises:
        ModuleNotFoundError: The package does not exist.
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
            # A normal import would expose submodules as attributes, and other code relies on that.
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
    """Parse an ``__init__.py`` into its re-exports, as a map from name to (module, original name), and its constants.

    Return None if the package cannot be made lazy: it is a plain module, its ``__init__.py`` runs other code, or it
    exports a name that importing a submodule of the same name would overwrite.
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
    # hivemind creates a lock at import. With "fork", its semaphore has no name. With another method, such as Python
    # 3.14's default, a tracker process starts, and warns of a leak if this process ends by a signal or os._exit().
    multiprocessing.set_start_method("fork", force=True)
    try:
        yield
    finally:
        multiprocessing.set_start_method(start_method, force=True)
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
logging.getLogger("hivemind").setLevel(logging.ERROR)  # any remote peer can trigger its warnings

P2PD = Path(hivemind.hivemind_cli.__path__[0]) / "p2pd"
"""The path of hivemind's p2p daemon, a Go program built on go-libp2p."""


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
