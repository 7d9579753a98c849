"""The values of the options of ``atoll node``, which ``atoll doctor`` takes too."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path, PureWindowsPath
from typing import TYPE_CHECKING, Any, Literal

from atoll.node.islands.ranks.world_options import Endpoint, WorldOptions, read_nnodes
from atoll.node.reporting.command_warnings import print_warning
from atoll.node.reporting.console import LogStyle
from atoll.node.runtime.joining import DEFAULT_LISTEN, address_to_join, read_address, run_state, where_to_listen
from atoll.node.runtime.options import Encode, Finish, NodeOptions, Offload
from atoll.protocol.base.errors import UsageError
from atoll.protocol.libp2p.streams.rate_options import read_caps
from atoll.protocol.status.attendance.hours import read_node_hours
from atoll.protocol.status.options import WatchOptions

if TYPE_CHECKING:
    from atoll.node.sizing.precision import Precision


@dataclass(frozen=True, kw_only=True)
class NodeFlags:
    """Each field is the parameter of that name. None has a default, so that a command cannot forget one."""

    address: str | None
    state: Path | None
    name: str | None
    device: str
    threads: int
    encode: Encode
    data: list[Path] | None
    listen: list[str] | None
    announce: list[str] | None
    client: bool
    upnp: bool
    seed: int | None
    timeout: float
    finish: Finish
    keep_every: float | None
    keep_contributions: int
    log: LogStyle
    val_data: list[str] | None
    data_cache: float
    compile: bool | None
    device_memory: float | None
    http: str | None
    tensorboard: Path | None
    wandb: str | None
    gpus: int | None
    processes: int
    nnodes: str
    node_rank: int | None
    rdzv_endpoint: str | None
    rdzv_id: str
    rdzv_timeout: float
    offload: Offload
    skip_check: bool
    max_upload: str | None
    max_download: str | None
    stage: int | None
    hours: str | None
    max_traffic: float | None
    precision: Precision | Literal["auto"]
    give_way: bool
    pause_for: list[str] | None

    @classmethod
    def named(cls, arguments: Mapping[str, Any]) -> NodeFlags:
        """Return the flags among a command's arguments."""
        return cls(**{field.name: arguments[field.name] for field in fields(cls)})


def checked_options(given: NodeFlags, *, is_joining: bool = True) -> NodeOptions:
    """Return the options of a node. Raises :class:`UsageError` for flags that are invalid or contradict each other."""
    from atoll.protocol.wire.address import announce_addresses, listen_addresses
    from atoll.protocol.wire.peer_records import check_name

    endpoint = Endpoint.parse(given.rdzv_endpoint) if given.rdzv_endpoint is not None else None
    min_machines, max_machines = read_nnodes(given.nnodes)
    world = WorldOptions(
        given.gpus,
        given.processes,
        max_machines,
        given.node_rank,
        endpoint,
        given.rdzv_id,
        given.rdzv_timeout,
        min_machines,
    )
    data = given.data
    world.check(given.device, given.encode)
    for doubt in read_node_hours(given.hours).doubts:  # This also refuses invalid hours before anything starts.
        print_warning(f"--hours: {doubt}")
    if world.is_member and (given.hours or given.max_traffic):
        raise UsageError("--hours and --max-traffic apply to all machines of a node; give them with --node-rank 0")
    if world.is_member and (given.give_way or given.pause_for):
        raise UsageError("--give-way and --pause-for can watch only machine 0 of a node; give them with --node-rank 0")
    for flag, places in (("--listen", given.listen), ("--announce", given.announce)):
        if given.client and places:
            raise UsageError(
                f"--client accepts no connections, and {flag} {places[0]} says where to reach this node; leave one of "
                "them out"
            )
    if given.client and given.upnp:
        raise UsageError("--client accepts no connections, and --upnp opens a port for them; leave one of them out")
    if given.address is None:
        address = ""
        folder = given.state
        listen = listen_addresses(given.listen or DEFAULT_LISTEN)
    else:
        if is_joining:
            address = address_to_join(given.address, given.state, given.timeout, data)
        else:
            address = read_address(given.address, given.state)
        folder = None if world.is_member else run_state(address, given.state, data=data)
        listen = where_to_listen(address, given.listen, given.client)
    return NodeOptions(
        address=address,
        state=folder,
        name=given.name and check_name(given.name),
        device_memory=None if given.device_memory is None else round(given.device_memory * 1e9),
        precision=None if given.precision == "auto" else given.precision,
        max_traffic=None if given.max_traffic is None else round(given.max_traffic * 1e9),
        data=data[0] if data and len(data) == 1 else data or None,
        val_data=tuple(given.val_data or ()),
        data_cache=round(given.data_cache * 1e9),
        listen=listen,
        announce=announce_addresses(given.announce or ()),
        client_mode=given.client,
        upnp=given.upnp,
        watch=WatchOptions(given.http, given.tensorboard, given.wandb),
        world=world,
        caps=read_caps(given.max_upload, given.max_download),
        device=given.device,
        threads=given.threads,
        encode=given.encode,
        seed=given.seed,
        timeout=given.timeout,
        finish=given.finish,
        keep_every=given.keep_every,
        keep_contributions=given.keep_contributions,
        log=given.log,
        compile=given.compile,
        offload=given.offload,
        skip_check=given.skip_check,
        hours=given.hours,
        stage=given.stage,
        give_way=given.give_way,
        pause_for=_program_names(given.pause_for or []),
    )


def _program_names(values: list[str]) -> tuple[str, ...]:
    """Return the names in the values of ``--pause-for``, each of which may list several with commas."""
    names = tuple(name.strip() for value in values for name in value.split(","))
    for name in names:
        if not PureWindowsPath(name).name or not name.isprintable() or "*" in name:
            raise UsageError(f"--pause-for needs a program's whole name, such as blender or game.exe, not {name!r}")
    return names
