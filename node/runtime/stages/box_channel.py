"""The messages between the first node of a box and the processes of its other nodes."""

import json
from dataclasses import asdict
from pathlib import Path
from typing import Any

import msgspec

from atoll.protocol.base.rates import Caps
from atoll.protocol.wire.transport import PeerId

from ..options import Finish, NodeOptions, Offload


class Setup(msgspec.Struct, tag=True):
    """The first message to a node."""

    options: str
    """Its :class:`NodeOptions`, from :func:`dump_options`."""
    peers: list[PeerId]
    index: int
    box_pass: bytes


class News(msgspec.Struct, tag=True):
    """Where the nodes listen, and the rates of the box's link, whenever either changes."""

    addresses: dict[int, list[str]]
    probed: tuple[float, float] | None


class Listening(msgspec.Struct, tag=True):
    """The addresses at which a node is reached from this machine."""

    addresses: list[str]


class Logged(msgspec.Struct, tag=True):
    """An event that a node has written to its own log."""

    event: dict[str, Any]


class Ended(msgspec.Struct, tag=True):
    """A node's last message, unless it has crashed or got a signal. Without an ``error``, the run is over."""

    error: tuple[str, str] | None = None
    """The arguments of :func:`~atoll.protocol.base.errors.error_named`."""


def dump_options(options: NodeOptions) -> str:
    """Serialise the options that apply to any node of a box. Unlike msgspec, ``json`` keeps any path and infinity."""
    kept = {name: value for name, value in asdict(options).items() if name not in ("watch", "world", "log", "encode")}
    return json.dumps(kept, default=str)


def load_options(text: str) -> NodeOptions:
    """Undo :func:`dump_options`."""
    given = json.loads(text)
    data = given["data"]
    given["data"] = [Path(path) for path in data] if isinstance(data, list) else data and Path(data)
    given |= {name: tuple(given[name]) for name in ("listen", "announce", "val_data", "pause_for")}
    given |= {"state": Path(given["state"]), "caps": Caps(**given["caps"])}
    return NodeOptions(**given | {"finish": Finish(given["finish"]), "offload": Offload(given["offload"])})
