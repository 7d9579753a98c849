"""The options that say how a node uses its device."""

from __future__ import annotations

from typing import Annotated

import typer

from atoll.protocol.base.errors import UsageError


def _gigabytes(value: float | None) -> float | None:
    if value is not None and not 0 < value < 1e6:
        raise UsageError(f"--device-memory is {value:g}, but must be a positive number of gigabytes, such as 7.5")
    return value


CompileOption = Annotated[
    bool,
    typer.Option(
        "--compile",
        envvar="ATOLL_COMPILE",
        help="Compile the model with torch.compile. If that fails, the node says why and trains without it.",
    ),
]
DeviceMemoryOption = Annotated[
    float | None,
    typer.Option(
        "--device-memory",
        envvar="ATOLL_DEVICE_MEMORY",
        metavar="GB",
        help="The memory of each device to fit the training into. \\[default: all that is free on a GPU]",
        show_default=False,
        callback=_gigabytes,
    ),
]
