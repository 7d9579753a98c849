"""The machines of a plan: known GPUs, and the file that describes unequal machines."""

import difflib
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from atoll.node.sizing.precision import Precision
from atoll.node.training.builds import TOO_OLD
from atoll.protocol.base.errors import ManifestError, UsageError, why_unreadable
from atoll.protocol.base.units import as_count
from atoll.protocol.rules.manifest_file import read_toml

from .units import read_bytes, read_rate

MAX_NODES = 1_000_000
MAX_GPUS = 1_000_000
MAX_KINDS = 256
MAX_FILE = 1 << 17
HELD_BY_DESKTOP = 1 << 30
"""The bytes of a card that the driver, a desktop and a browser are assumed to hold before a node starts."""


@dataclass(frozen=True)
class Gpu:
    """A device with its maker's figures."""

    name: str
    gigabytes: float
    """The memory in units of 2³⁰ bytes."""
    tflops: float
    """The peak dense TFLOP/s in ``precision`` with float32 accumulation."""
    precision: Precision = "bfloat16"
    bandwidth: float = math.inf
    """The bytes per second of its memory, or infinity if that is unknown."""
    watts: float | None = None
    """Its rated power, if that is known."""
    is_all_free: bool = False
    """Whether ``gigabytes`` is the free memory, as measured or as the user has given it."""

    @property
    def free(self) -> int:
        """The bytes that a node can expect to find free. A GeForce card usually drives a desktop too."""
        has_desktop = self.name.startswith("rtx") and not self.is_all_free
        return max(int(self.gigabytes * 2**30) - (HELD_BY_DESKTOP if has_desktop else 0), 0)


GPUS = {
    gpu.name: gpu
    for gpu in (
        Gpu("cpu", 16, 0.2, "float32", watts=65),  # This stands for a few cores; measure yours and pass --step-time.
        Gpu("t4", 15, 65, "float16", bandwidth=320e9, watts=70),
        Gpu("rtx2060", 6, 26, "float16", bandwidth=336e9, watts=160),
        Gpu("rtx2070", 8, 30, "float16", bandwidth=448e9, watts=175),
        Gpu("rtx2080", 8, 40, "float16", bandwidth=448e9, watts=215),
        Gpu("rtx2080ti", 11, 54, "float16", bandwidth=616e9, watts=250),
        Gpu("rtx3050", 8, 18, bandwidth=224e9, watts=130),
        Gpu("rtx3060", 12, 25.5, bandwidth=360e9, watts=170),
        Gpu("rtx3060ti", 8, 32, bandwidth=448e9, watts=200),
        Gpu("rtx3070", 8, 41, bandwidth=448e9, watts=220),
        Gpu("rtx3080", 10, 60, bandwidth=760e9, watts=320),
        Gpu("rtx3080ti", 12, 68, bandwidth=912e9, watts=350),
        Gpu("rtx3090", 24, 71, bandwidth=936e9, watts=350),
        Gpu("rtx4060", 8, 30, bandwidth=272e9, watts=115),
        Gpu("rtx4060ti", 16, 44, bandwidth=288e9, watts=165),
        Gpu("rtx4070", 12, 58, bandwidth=504e9, watts=200),
        Gpu("rtx4070super", 12, 71, bandwidth=504e9, watts=220),
        Gpu("rtx4070ti", 12, 80, bandwidth=504e9, watts=285),
        Gpu("rtx4080", 16, 97, bandwidth=717e9, watts=320),
        Gpu("rtx4090", 24, 165, bandwidth=1008e9, watts=450),
        Gpu("rtx5060", 8, 38, bandwidth=448e9, watts=145),
        Gpu("rtx5060ti", 16, 47, bandwidth=448e9, watts=180),
        Gpu("rtx5070", 12, 62, bandwidth=672e9, watts=250),
        Gpu("rtx5070ti", 16, 88, bandwidth=896e9, watts=300),
        Gpu("rtx5080", 16, 113, bandwidth=960e9, watts=360),
        Gpu("rtx5090", 32, 209, bandwidth=1792e9, watts=575),
        Gpu("a10", 22.5, 125, bandwidth=600e9, watts=150),
        Gpu("l4", 22.5, 121, bandwidth=300e9, watts=72),
        Gpu("l40s", 45, 362, bandwidth=864e9, watts=350),
        Gpu("a6000", 48, 155, bandwidth=768e9, watts=300),
        Gpu("a100-40gb", 40, 312, bandwidth=1555e9, watts=400),
        Gpu("a100", 80, 312, bandwidth=2039e9, watts=400),
        Gpu("a800", 80, 312, bandwidth=2039e9, watts=400),
        Gpu("h100", 80, 989, bandwidth=3350e9, watts=700),
        Gpu("h200", 140, 989, bandwidth=4800e9, watts=700),
        Gpu("b200", 179, 2250, bandwidth=8000e9, watts=1000),
        Gpu("mi300x", 192, 1307, bandwidth=5300e9, watts=750),
    )
}
DEFAULT_GPU = "rtx3090"
HOME_LINK = {"up": "20Mbit", "down": "100Mbit"}
"""The link of machines whose rates are not given. A faster upload raises the download to the same rate."""
FIELDS = ("count", "gpu", "gpus", "up", "down", "ram", "gpu_memory", "tflops", "nat")


@dataclass(frozen=True)
class Machine:
    """A number of equal nodes."""

    count: int
    gpu: Gpu
    gpus: int
    """The GPUs of each node."""
    up: float
    """The upload rate in bytes per second."""
    down: float
    ram: int | None = None
    """The host memory in bytes, or None if it is assumed to suffice."""
    is_behind_nat: bool = False
    speed: float = 1.0
    """Its measured speed, as a multiple of the one that a job's ``step_time`` describes."""


def find_gpu(name: str, field: str) -> Gpu:
    """Return the GPU that ``name`` spells, such as ``RTX 3090``. Raises :class:`UsageError` with the nearest names."""
    known = {_plain(key): gpu for key, gpu in GPUS.items()}
    key = _plain(name[:64])
    for spelling in (key, f"rtx{key}", key.removesuffix("80gb")):
        if spelling in known:
            return known[spelling]
    if re.match(r"[vp]100|p40|(gtx)?10[5-8]0", key):
        raise UsageError(f"{field}: a {name[:40]!r} cannot train, because {TOO_OLD}; leave it out of the plan")
    near = [known[match].name for match in difflib.get_close_matches(key, known, 3, 0.5)]
    hint = f"the nearest are {', '.join(near)}" if near else f"the known ones are {', '.join(GPUS)}"
    raise UsageError(f"{field}: there is no GPU {name[:40]!r}; {hint}. For another, give its TFLOP/s and its memory")


def _plain(name: str) -> str:
    return re.sub(r"nvidia|geforce|tesla|amd|instinct|[\W_]", "", name.lower())


def make_machine(values: Mapping[str, Any], names: Mapping[str, str]) -> Machine:
    """Validate the :data:`FIELDS` of one kind of machine.

    Args:
        values: The fields as the user wrote them.
        names: What to call each field in an error.

    Raises:
        UsageError: A field is invalid.
    """

    def whole(key: str, most: int) -> int:
        value = as_count(values.get(key, 1))
        if type(value) is not int or not 1 <= value <= most:
            nearest = most if type(value) is int and value > most else 1
            raise UsageError(
                f"{names[key]}: expected a whole number from 1 to {most:,}, found {repr(value)[:40]}; the nearest is "
                f"{nearest}"
            )
        return value

    count, gpus = whole("count", MAX_NODES), whole("gpus", MAX_GPUS)
    gpu = find_gpu(str(values.get("gpu", DEFAULT_GPU)), names["gpu"])
    up, down = (read_rate(str(values.get(key, HOME_LINK[key])), names[key]) for key in ("up", "down"))
    if "down" not in values:
        down = max(down, up)
    if "tflops" in values:
        tflops = values["tflops"]
        if type(tflops) not in (int, float) or not 0.001 <= tflops <= 1e6:
            raise UsageError(f"{names['tflops']}: expected a number from 0.001 to 1000000, found {str(tflops)[:40]}")
        gpu = replace(gpu, tflops=float(tflops))
        if "gpu" not in values:
            gpu = replace(gpu, name="custom GPU", bandwidth=math.inf, watts=None)
    ram = read_bytes(str(values["ram"]), names["ram"]) if "ram" in values else None
    if "gpu_memory" in values:
        free = read_bytes(str(values["gpu_memory"]), names["gpu_memory"])
        gpu = replace(gpu, gigabytes=free / 2**30, is_all_free=True)
    elif gpu.name == "cpu" and ram is not None:
        gpu = replace(gpu, gigabytes=ram / 2**30)
    if not isinstance(nat := values.get("nat", False), bool):
        raise UsageError(f"{names['nat']}: expected true or false, found {repr(nat)[:40]}")
    return Machine(count, gpu, gpus, up, down, ram, nat)


def read_machines(path: Path, defaults: Mapping[str, Any]) -> list[Machine]:
    """Read a TOML file with one ``[[machine]]`` table for each kind of machine.

    Args:
        path: The file.
        defaults: The values of the fields that a table leaves out.

    Raises:
        UsageError: The file is unreadable or invalid.
    """
    example = 'each kind of machine is a table such as [[machine]] with count = 4, gpu = "rtx3090" and up = "20Mbit"'
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE + 1)
        if len(data) > MAX_FILE:
            raise UsageError(f"--machines: {path} is larger than {MAX_FILE:,} bytes; {example}")
        raw = read_toml(data)
    except OSError as error:
        raise UsageError(f"--machines: {why_unreadable(path, error)}") from None
    except ManifestError as error:
        raise UsageError(f"--machines: {str(error).replace('the manifest', str(path))}; {example}") from None
    tables = raw.get("machine")
    if raw.keys() != {"machine"} or not isinstance(tables, list) or not 0 < len(tables) <= MAX_KINDS:
        raise UsageError(f"--machines: {path} must hold 1 to {MAX_KINDS} kinds of machine and nothing else; {example}")
    machines = []
    for number, table in enumerate(tables, 1):
        where = f"{path}, machine {number}"
        if not isinstance(table, dict):
            raise UsageError(f"{where}: expected a table; {example}")
        if unknown := sorted(table.keys() - FIELDS):
            raise UsageError(f"{where}: there is no field {unknown[0][:40]!r}; the fields are {', '.join(FIELDS)}")
        machines.append(make_machine({**defaults, **table}, {key: f"{where}: {key}" for key in FIELDS}))
    if sum(machine.count for machine in machines) > MAX_NODES:
        raise UsageError(f"--machines: {path} describes more than {MAX_NODES:,} nodes")
    return machines
