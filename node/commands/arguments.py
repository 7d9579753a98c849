"""Arguments and options that several commands share."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Annotated, Any

import typer

from atoll.node.monitor.console import LogStyle
from atoll.protocol.base.errors import UsageError, why_unreadable
from atoll.protocol.libp2p.ports import ALL_INTERFACES

AddressArgument = Annotated[
    str,
    typer.Argument(
        metavar="ADDRESS",
        envvar="ATOLL_ADDRESS",
        help="Run address as `atoll bootstrap` prints it; @FILE reads it from a file.",
        show_default=False,
    ),
]
StateOption = Annotated[
    Path | None,
    typer.Option(
        "--state",
        envvar="ATOLL_STATE",
        metavar="DIR",
        help="State folder: identity, commits, event log. \\[default: one per run in ~/.local/state/atoll]",
        show_default=False,
    ),
]


def _device(name: str) -> str:
    """Refuse a name that no machine knows, before anything is started for it."""
    if re.fullmatch(r"auto|cpu|cuda(:\d+)?", name) is None:
        raise UsageError(f"device {name!r} is unknown; use auto, cpu, cuda or cuda:N")
    return name


DeviceOption = Annotated[
    str,
    typer.Option("--device", envvar="ATOLL_DEVICE", metavar="NAME", help="auto, cpu, cuda, cuda:1.", callback=_device),
]
ThreadsOption = Annotated[
    int,
    typer.Option(
        "--threads", envvar="ATOLL_THREADS", min=0, max=1024, help="CPU threads of the trainer; 0: the node chooses."
    ),
]
DataOption = Annotated[
    list[Path] | None,
    typer.Option(
        "--data",
        envvar="ATOLL_DATA",
        metavar="PATH",
        help="Your own copy of the run's data, or your private data; repeatable. \\[default: download it]",
        show_default=False,
    ),
]
DataCacheOption = Annotated[
    float,
    typer.Option(
        "--data-cache",
        envvar="ATOLL_DATA_CACHE",
        metavar="GB",
        min=0,
        max=1e6,
        help="Disk space for shards of the data.",
    ),
]
ListenOption = Annotated[
    list[str] | None,
    typer.Option(
        "--listen",
        envvar="ATOLL_LISTEN",
        metavar="MULTIADDR",
        help="Where to accept peers, e.g. /ip4/0.0.0.0/tcp/31337; repeatable. \\[default: any free port; on 127.0.0.1 "
        "alone if ADDRESS names nothing else]",
        show_default=False,
    ),
]
SeedOption = Annotated[
    int | None,
    typer.Option(
        "--seed", envvar="ATOLL_SEED", min=0, help="Seed of this process's random choices.", show_default=False
    ),
]
TimeoutOption = Annotated[
    float,
    typer.Option("--timeout", envvar="ATOLL_TIMEOUT", min=1, help="Seconds within which the run must have answered."),
]
LogOption = Annotated[
    LogStyle,
    typer.Option(
        "--log", envvar="ATOLL_LOG", help="What to print; events.jsonl in the state folder is written anyway."
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print one JSON object on standard output, for scripts.")]
DEFAULT_LISTEN = ALL_INTERFACES
LOCAL_LISTEN = ("/ip4/127.0.0.1/tcp/0",)


def where_to_listen(address: str, listen: list[str] | None, client: bool = False) -> tuple[str, ...]:
    """What ``--listen`` says; without it any free port, and of a run that is found on this machine alone, such as that
    of ``atoll swarm``, or of a client, none that others could reach. Raises :class:`AddressError`."""
    if listen:
        return tuple(listen)
    if client:
        return LOCAL_LISTEN  # libp2p dials from where it listens, and has to listen somewhere
    from atoll.protocol.wire.address import Multiaddr, RunAddress

    local = all(Multiaddr.parse(peer).loopback for peer in RunAddress.parse(address).peers)
    return LOCAL_LISTEN if local else DEFAULT_LISTEN


def read_address(text: str) -> str:
    """``text`` itself, or what stands in the file behind ``@``. Raises :class:`UsageError`."""
    if not text.startswith("@"):
        if "@" not in text and os.path.isfile(text):
            if Path(text).suffix == ".toml":
                raise UsageError(
                    f"{text} is a manifest, it seems, and a run address is needed here: the one that `atoll bootstrap` "
                    "printed for whoever started the run"
                )
            raise UsageError(f"{text} is a file; write @{text} to read the run address from it")
        return text.strip()
    path = Path(text[1:])
    wanted = "@FILE reads the run address that `atoll bootstrap --address-file` wrote there; or give it (atoll:…)"
    if not text[1:]:
        raise UsageError(f"there is no file name after the @; {wanted}")
    from atoll.protocol.wire.address import read_address_file

    try:
        content = read_address_file(path).split()
    except OSError as error:
        raise UsageError(f"{why_unreadable(path, error)}; {wanted}") from None
    except UnicodeDecodeError:
        raise UsageError(f"{path} is not a text file; {wanted}") from None
    if len(content) != 1:
        found = f"found {len(content)} words" if content else "it is empty"
        raise UsageError(f"{path} should hold one run address and nothing else; {found}; {wanted}")
    return content[0]


def print_json(value: dict[str, Any]) -> None:
    """One object on one line of standard output."""
    import json as codec

    typer.echo(codec.dumps(value))


def run_state(address: str, state: Path | None, prefix: str = "", data: Path | list[Path] | None = None) -> Path:
    """The state folder to use, which is none in the training text. Reads the address, so a malformed one is refused
    before anything is created."""
    from atoll.protocol.base.state_folder import default_state
    from atoll.protocol.wire.address import RunAddress

    parsed = RunAddress.parse(address)
    folder = state if state is not None else default_state(parsed.run_id, prefix)
    for path in [data] if isinstance(data, Path) else data or ():
        from atoll.node.data.apart import check_apart

        check_apart(path, folder, "--state", folder=True)
    return folder
