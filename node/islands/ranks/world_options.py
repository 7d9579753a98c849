"""The options that spread one node's trainer over several devices and machines."""

import re
from dataclasses import dataclass
from typing import NamedTuple

from atoll.protocol.base.errors import UsageError

DEFAULT_PORT = 29400
"""torchrun's port for the rendezvous."""
DEFAULT_TIMEOUT = 600.0
MAX_PROCESSES = 64
"""The most ranks on one machine."""
MAX_MACHINES = 256
MAX_ID = 200
"""The most characters in a rendezvous id."""


def read_nnodes(text: str | int) -> tuple[int, int]:
    """Read ``N`` or ``MIN:MAX``, and return the fewest and the most machines. Raises :class:`UsageError`."""
    match = re.fullmatch(r"(\d{1,4})(?::(\d{1,4}))?", str(text).strip(), re.ASCII)
    if match:
        fewest = int(match[1])
        most = int(match[2] or match[1])
        if 0 < fewest <= most <= MAX_MACHINES:
            return fewest, most
    raise UsageError(f"--nnodes takes a number or MIN:MAX from 1 to {MAX_MACHINES}, not {str(text)[:40]!r}")


class Endpoint(NamedTuple):
    """A host name or IP address, and a TCP port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Endpoint:
        """Read ``HOST``, ``HOST:PORT`` or ``[IPV6]:PORT``. Raises :class:`UsageError`."""
        label = r"[\w-]{1,63}"
        found = re.fullmatch(rf"(?:\[([0-9a-fA-F:.]+)\]|((?:{label}\.)*{label}\.?))(?::(\d{{1,5}}))?", text, re.ASCII)
        if found is None or len(text) > 260 or not 0 < int(found[3] or DEFAULT_PORT) < 1 << 16:
            raise UsageError(
                f"--rdzv-endpoint {text[:80]!r} is not HOST or HOST:PORT with a port from 1 to 65535; give the "
                f"address of the machine with --node-rank 0, such as 10.0.0.5:{DEFAULT_PORT}"
            )
        return cls(found[1] or found[2], int(found[3] or DEFAULT_PORT))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True)
class WorldOptions:
    """Which devices and machines train together as one peer. The defaults are those of the command line."""

    gpus: int | None = None
    """The number of this machine's GPUs to use. None leaves the choice to the node."""
    processes: int = 1
    """The number of ranks on this machine's CPU."""
    machines: int = 1
    """The number of machines, which torchrun calls ``nnodes``."""
    machine: int | None = None
    """This machine's number, which torchrun calls ``node_rank``. Machine 0 runs the peer."""
    endpoint: Endpoint | None = None
    """Where machine 0 waits for the others."""
    id: str = ""
    """A name that all machines of the island must give."""
    timeout: float = DEFAULT_TIMEOUT
    """Seconds that the machines wait for each other."""
    least: int | None = None
    """The fewest machines with which the island trains. None means all."""

    @property
    def is_member(self) -> bool:
        """Whether this machine only adds ranks to the island of machine 0."""
        return bool(self.machine)

    def check(self, device: str, encode: str) -> None:
        """Raise :class:`UsageError` if these options contradict each other, ``--device`` or ``--encode``."""
        if self.processes > 1 and device != "cpu":
            raise UsageError(f"--processes {self.processes} needs --device cpu; for GPUs use --gpus {self.processes}")
        if self.gpus is not None and device not in ("auto", "cuda") and not (self.gpus == 1 and "cuda" in device):
            fixes = {"cpu": ", or use --processes", "cuda": ", or choose the cards with CUDA_VISIBLE_DEVICES"}
            fix = fixes.get(device.partition(":")[0], "")
            raise UsageError(f"--gpus {self.gpus} contradicts --device {device}; leave one out{fix}")
        if encode == "device" and max(self.gpus or 1, self.processes, self.machines) > 1:
            raise UsageError("--encode device needs the whole model on one device; leave it out, or use one device")
        if self.machines == 1:
            if self.machine or self.endpoint is not None:
                given = f"--node-rank {self.machine}" if self.machine else "--rdzv-endpoint"
                raise UsageError(f"{given} is for a node that spans several machines; give their number with --nnodes")
            return
        if self.endpoint is None or self.machine is None:
            raise UsageError(
                f"--nnodes {self.machines} needs --node-rank, from 0 to {self.machines - 1}, and --rdzv-endpoint, the "
                "address of the machine with --node-rank 0"
            )
        if device == "mps":
            raise UsageError(f"--nnodes {self.machines} cannot use --device mps; run a separate node on each Mac")
        if self.machine >= self.machines:
            raise UsageError(f"--node-rank {self.machine} must be below --nnodes {self.machines}; it counts from 0")
        if len(self.id) > MAX_ID or not self.id.isprintable():
            raise UsageError(f"--rdzv-id must be at most {MAX_ID} printable characters")
        if not 0 < self.timeout < 1e9:
            raise UsageError(f"--rdzv-timeout must be a positive number of seconds below 1e9, not {self.timeout}")
