"""The options that the command line passes to a node or an observer."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.node.islands.ranks.world_options import WorldOptions
from atoll.node.reporting.console import LogStyle
from atoll.node.sizing.precision import Precision
from atoll.protocol.base.rates import UNCAPPED, Caps
from atoll.protocol.libp2p.daemon.ports import ALL_INTERFACES
from atoll.protocol.status.options import WatchOptions
from atoll.protocol.watch.prompts import Prompt

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest


class Finish(StrEnum):
    """What a node does when the run has taken all its outer steps."""

    exit = "exit"
    """Write the last checkpoint, wait for the others to fetch the last commit, and exit."""
    stay = "stay"
    """Keep serving the run's state to other peers."""


class Encode(StrEnum):
    """Where contributions are encoded. The choice does not affect the encoded bytes."""

    auto = "auto"
    """On the device if it is a CUDA device and the run's codec and rules allow it, otherwise on the host."""
    host = "host"
    """On the host: parameters leave the device as float32."""
    device = "device"
    """On the trainer's device, of whatever type."""


class Offload(StrEnum):
    """Where a node keeps the global weights, the outer momentum and the residual. The bits are the same."""

    auto = "auto"
    """On disk if RAM is short, and otherwise in RAM."""
    disk = "disk"
    """In memory-mapped files in the state folder."""
    none = "none"
    """In RAM."""


@dataclass(frozen=True)
class LoopCommand:
    """The command with which a node starts the volunteer's training script."""

    words: tuple[str, ...]
    environment: Mapping[str, str] = field(repr=False)
    """The user's variables, without those that atoll sets for its own processes."""
    keeps_off_stdout: bool = False
    """Whether the script prints to standard error, because the node's JSON goes to standard output."""


@dataclass(frozen=True)
class NodeOptions:
    """A node's options; the defaults are those of the command line."""

    address: str
    """Run address, as ``atoll bootstrap`` prints it."""
    state: Path | None = None
    """The state folder. None selects a folder for this run under the user's state directory."""
    name: str | None = None
    """The public name. None derives one from the peer id, and "" publishes no name."""
    device: str = "auto"
    """auto | cpu | mps | cuda | cuda:N"""
    threads: int = 0
    """The trainer's CPU threads. With 0 the node chooses."""
    encode: Encode = Encode.auto
    data: Path | Sequence[Path] | None = None
    """The local paths of the run's data, for runs that train on files."""
    listen: tuple[str, ...] = ALL_INTERFACES
    announce: tuple[str, ...] = ()
    client_mode: bool = False
    """Never accept connections from outside (behind a NAT without forwarding)."""
    seed: int | None = None
    """The seed for this process's random choices. None uses system entropy."""
    timeout: float = 60.0
    """Seconds to wait for the first answer from a peer of the run."""
    finish: Finish = Finish.exit
    keep_every: float | None = None
    """Seconds between saves of uncommitted inner steps. 0 disables saving, and None uses
    :func:`atoll.node.sizing.writes.saving_every`.
    """
    keep_contributions: int = 0
    """The number of recent rosters whose contributions are stored for auditing."""
    log: LogStyle = LogStyle.auto
    val_data: tuple[str, ...] = ()
    """Where the validation data is on this machine."""
    data_cache: int | None = None
    """The size of the cache of shards in bytes, or None for the default."""
    watch: WatchOptions = field(default_factory=WatchOptions)
    """The web page, TensorBoard and Weights & Biases."""
    compile: bool | None = None
    """Whether to compile the model with ``torch.compile``. None means on a card where that pays."""
    device_memory: int | None = None
    """The bytes of each device to fit the training into. None means all that is free on a GPU."""
    world: WorldOptions = field(default_factory=WorldOptions)
    """The GPUs, processes and machines that train together."""
    offload: Offload = Offload.auto
    skip_check: bool = False
    """Start even if the calculated need for device memory, RAM or disk space exceeds what is free."""
    caps: Caps = UNCAPPED
    """The upload and download caps."""
    hours: str | None = None
    """When to train, such as ``22:00-07:00`` or ``mon-fri 19-23; sat,sun Europe/Berlin``."""
    max_traffic: int | None = None
    """The most bytes to exchange in a calendar month."""
    stage: int | None = None
    """In a run with stages, the stage to hold. With None the node chooses, and moves where it is needed."""
    box_size: int = 1
    """For a node of a box, the number of nodes that share this machine's disk."""
    memory_share: int | None = None
    """For a node of a box, the bytes of RAM that it may plan for."""
    precision: Precision | None = None
    """The precision to train in. None means the fastest one that is safe on the device."""
    is_verbose: bool = False
    """Whether the console shows round numbers, outer steps and the traffic."""
    upnp: bool = False
    """Whether to have the router forward the node's port."""
    give_way: bool = False
    """Whether to pause while another program loads the node's device, and on battery."""
    pause_for: tuple[str, ...] = ()
    """The names of programs that pause the node for as long as they run."""
    command: LoopCommand | None = None
    """What trains in a run that ``atoll.create_run`` has made."""


@dataclass(frozen=True)
class ObserverOptions:
    """Options of a peer that follows commits and evaluates them, and never trains."""

    address: str
    state: Path | None = None
    device: str = "auto"
    threads: int = 0
    """The CPU threads. 0 means one, or several for the audits of a large model."""
    data: Path | Sequence[Path] | None = None
    listen: tuple[str, ...] = ALL_INTERFACES
    seed: int | None = None
    timeout: float = 60.0
    every: int = 1
    """The number of commits per fragment between evaluations. The last commit is always evaluated."""
    log: LogStyle = LogStyle.auto
    max_tokens: int | None = None
    """Score only about this many held-out tokens. None scores all of them."""
    val_data: tuple[str, ...] = ()
    """Where the validation data is on this machine."""
    data_cache: int | None = None
    """The size of the cache of shards in bytes, or None for the default."""
    watch: WatchOptions = field(default_factory=WatchOptions)
    """The web page, TensorBoard and Weights & Biases."""
    caps: Caps = UNCAPPED
    """The upload and download caps."""
    announce: tuple[str, ...] = ()
    name: str = "observer"
    prompts: list[Prompt] | None = None
    """New prompts to answer. With None, those in the state folder stay."""
    read_prompts: Callable[[Manifest], list[Prompt]] | None = None
    """Reads new prompts with the run's columns. They replace ``prompts``."""
    is_verbose: bool = False
    """Whether the console shows round numbers, outer steps and the traffic."""
    upnp: bool = False
    """Whether to have the router forward the peer's port."""
