"""Arguments and options that several commands share. Names that it imports and does not use are re-exported."""

import re
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from atoll.cli.options.option import monitoring_option, network_option, option
from atoll.node.reporting.command_warnings import print_warning, with_warnings
from atoll.node.reporting.console import LogStyle
from atoll.node.runtime.options import Encode, Offload
from atoll.protocol.base.errors import UsageError

device_option = partial(option, env=True, group="Device and memory")
data_option = partial(option, env=True, group="Data")

_ADDRESS = typer.Argument(
    metavar="ADDRESS", envvar="ATOLL_ADDRESS", help="The run's URL or address, an invitation, or @FILE."
)
AddressArgument = Annotated[str, _ADDRESS]
OptionalAddressArgument = Annotated[str | None, _ADDRESS]


def _device(name: str) -> str:
    """Validate a device name in any letter case before any work starts, and return it in lower case."""
    if re.fullmatch(r"auto|cpu|mps|cuda(:\d+)?", name.lower()) is None:
        raise UsageError(f"device {name!r} is unknown; use auto, cpu, mps, cuda or cuda:N")
    return name.lower()


DeviceOption = Annotated[
    str,
    device_option(
        "--device",
        "cpu, mps, cuda, cuda:N, or auto for the GPU with most free memory.",
        "NAME",
        callback=_device,
    ),
]
OffloadOption = Annotated[
    Offload,
    device_option("--offload", "Keep the run's state on disk or in RAM (none). auto uses the disk if RAM is short."),
]
EncodeOption = Annotated[
    Encode, device_option("--encode", "Where to compress updates, with equal results. auto prefers a CUDA device.")
]
ThreadsOption = Annotated[int, device_option("--threads", "CPU threads; 0 chooses automatically.", min=0, max=1024)]
DataOption = Annotated[
    list[Path] | None,
    data_option(
        "--data", "Your copy of the run's data, or your private data. Repeatable.", "PATH", default="download it"
    ),
]
DataCacheOption = Annotated[
    float, data_option("--data-cache", "Disk space for shards of the data.", "GB", min=0, max=1e6)
]
ClientOption = Annotated[bool, network_option("--client", "Only dial out. Not with --listen or --announce.")]
SeedOption = Annotated[int | None, option("--seed", "The random seed.", env=True, min=0)]
_timeout = partial(option, "--timeout", "How long to wait for an answer.", "SECONDS", min=1)
TimeoutOption = Annotated[float, _timeout(env=True)]
QueryTimeoutOption = Annotated[float, _timeout()]
"""For quick queries, which must not inherit the long ``ATOLL_TIMEOUT`` of a node's container."""
LogOption = Annotated[LogStyle, monitoring_option("--log", "The output style. events.jsonl is always written.")]
ReaderStateOption = Annotated[
    Path | None,
    option(
        "--state",
        "With an address: keep the identity and downloads here. A run with an access list needs it.",
        "DIR",
        default="a temporary folder",
    ),
]


KeyOption = Annotated[Path, option("--key -k", "The owner's key.", "KEYFILE")]


def warn_unused(ctx: typer.Context, reason: str, *names: str) -> None:
    """Warn that the named parameters have no effect, if they were given on the command line.

    Environment variables are not reported, because a container sets them for several commands at once.
    """
    for parameter in ctx.command.params:
        source = ctx.get_parameter_source(parameter.name or "")
        if parameter.name in names and getattr(source, "name", "") == "COMMANDLINE":
            print_warning(f"{parameter.opts[0]} has no effect {reason}")


def print_json(value: dict[str, Any], indent: int | None = None) -> None:
    """Print one JSON object with the command's warnings on standard output, on one line unless ``indent`` is given."""
    import json as codec

    typer.echo(codec.dumps(with_warnings(value), indent=indent))
