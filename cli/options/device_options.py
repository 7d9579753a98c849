"""The options that say how a node uses its device."""

from typing import Annotated, Literal

from atoll.protocol.base.errors import UsageError

from .arguments import device_option


def _gigabytes(value: float | None) -> float | None:
    if value is not None and not 0 < value < 1e6:
        raise UsageError(f"--device-memory is {value:g} GB, but must be above zero and below 1000 TB, such as 8GiB")
    return value


CompileOption = Annotated[
    bool | None,
    device_option(
        "--compile/--no-compile",
        "Use torch.compile, if it works.",
        default="on a GPU where it pays",
    ),
]
PrecisionOption = Annotated[
    Literal["auto", "bfloat16", "float16", "float32"],
    device_option("--precision", "The precision to train in. auto times the device once, and takes the fastest."),
]
DeviceMemoryOption = Annotated[
    float | None,
    device_option(
        "--device-memory",
        "The most memory to use on each device, such as 8GiB.",
        "GB",
        default="what is free on a GPU, less 512MiB",
        callback=_gigabytes,
    ),
]
