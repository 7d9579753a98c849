"""``atoll node``: joins a run and trains."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from types import SimpleNamespace
from typing import Annotated, Any, Literal

import typer

from atoll.node.islands.ranks.world_options import DEFAULT_TIMEOUT, Endpoint, WorldOptions, read_nnodes
from atoll.node.monitor.console import LogStyle
from atoll.node.runtime.joining import DEFAULT_LISTEN, read_address, run_state, where_to_listen
from atoll.node.runtime.options import Encode, Finish, NodeOptions, Offload
from atoll.node.runtime.owner_limits import minutes_of
from atoll.options import (
    AnnounceOption,
    HttpOption,
    ListenOption,
    MaxDownloadOption,
    MaxUploadOption,
    StateOption,
    network_option,
    option,
)
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.host_limits import require_threads
from atoll.protocol.base.shutdown import run_to_end
from atoll.protocol.libp2p.streams.rate_options import read_caps
from atoll.protocol.watch.options import WatchOptions

from .data import ValDataOption
from .options.arguments import (
    AddressArgument,
    ClientOption,
    DataCacheOption,
    DataOption,
    DeviceOption,
    EncodeOption,
    LogOption,
    OffloadOption,
    SeedOption,
    ThreadsOption,
    TimeoutOption,
    device_option,
)
from .options.device_options import CompileOption, DeviceMemoryOption, PrecisionOption
from .options.inherited import as_words, defaults_of
from .options.stage_options import StageOption
from .options.watch_options import TensorboardOption, WandbOption
from .options.world_options import (
    GpusOption,
    NnodesOption,
    NodeRankOption,
    ProcessesOption,
    RdzvEndpointOption,
    RdzvIdOption,
    RdzvTimeoutOption,
)


def node(
    ctx: typer.Context,
    address: AddressArgument,
    state: StateOption = None,
    name: Annotated[
        str | None,
        option("--name", "The name that other peers see; '' for none.", env=True, default="two words from the peer id"),
    ] = None,
    device: DeviceOption = "auto",
    threads: ThreadsOption = 0,
    encode: EncodeOption = Encode.auto,
    data: DataOption = None,
    listen: ListenOption = None,
    announce: AnnounceOption = None,
    client: ClientOption = False,
    seed: SeedOption = None,
    timeout: TimeoutOption = 60.0,
    finish: Annotated[
        Finish, option("--finish", "When the run ends: exit, or stay and serve the weights.", env=True)
    ] = Finish.exit,
    keep_every: Annotated[
        float | None,
        option(
            "--keep-every",
            "How often to save uncommitted progress, at 4 bytes per parameter; 0 disables it.",
            "SECONDS",
            env=True,
            default="5s to 15min, depending on the model's size",
            min=0,
        ),
    ] = None,
    keep_contributions: Annotated[
        int,
        option("--keep-contributions", "Store the contributions of this many rosters.", env=True, min=0, hidden=True),
    ] = 0,
    log: LogOption = LogStyle.auto,
    val_data: ValDataOption = None,
    data_cache: DataCacheOption = 4.0,
    compile: CompileOption = None,
    device_memory: DeviceMemoryOption = None,
    http: HttpOption = None,
    tensorboard: TensorboardOption = None,
    wandb: WandbOption = None,
    gpus: GpusOption = None,
    processes: ProcessesOption = 1,
    nnodes: NnodesOption = "1",
    node_rank: NodeRankOption = None,
    rdzv_endpoint: RdzvEndpointOption = None,
    rdzv_id: RdzvIdOption = "",
    rdzv_timeout: RdzvTimeoutOption = DEFAULT_TIMEOUT,
    offload: OffloadOption = Offload.auto,
    skip_check: Annotated[bool, device_option("--skip-check", "Start even if the run seems too large.")] = False,
    max_upload: MaxUploadOption = None,
    max_download: MaxDownloadOption = None,
    stage: StageOption = None,
    hours: Annotated[
        str | None, device_option("--hours", "Train only at these local times, such as 22:00-07:00.", "FROM-TO")
    ] = None,
    max_traffic: Annotated[
        float | None, network_option("--max-traffic", "Pause before a month's traffic exceeds this.", "GB", min=0.001)
    ] = None,
    service: Annotated[
        Literal["systemd"] | None, option("--service", "Write a user unit that runs this command after every boot.")
    ] = None,
    precision: PrecisionOption = "auto",
) -> int:
    """Join a run and train on this machine.

    The node fetches the signed manifest, downloads the run's current state, trains locally and averages with the
    other peers in every round. If no peer answers, it reports its attempts and exits after --timeout. Ctrl-C leaves the
    run cleanly, and a restarted node continues with the same identity. If the run address is local, the node
    listens only on 127.0.0.1 by default.

    Examples:

      atoll node atoll:4f1c...@/ip4/203.0.113.7/tcp/31337/p2p/12D3KooW...

      atoll node ADDRESS --device cuda --name reef --state /var/lib/atoll

      atoll node ADDRESS --listen 31337 --announce home.example.org:31337

      atoll node ADDRESS --device-memory 8GiB --max-upload 20Mbit --http 8080

      atoll node ADDRESS --hours 22:00-07:00 --max-traffic 200GB

      ATOLL_ADDRESS=@/run/atoll/address atoll node --data corpus/ --timeout 5m
    """
    options = node_options(locals())
    ctx.obj["state"] = options.state
    if service is not None:
        from atoll.node.hosting.service import write_user_unit
        from atoll.protocol.wire.address import RunAddress

        # The unit gets the options that differ from their defaults, but not --service itself.
        left_out = defaults_of(node) | {"service": service}
        words = as_words(ctx.command, {key: value for key, value in ctx.params.items() if value != left_out.get(key)})
        run_id = RunAddress.parse(options.address).run_id.hex()
        unit = write_user_unit(run_id, [*words, "--", address], state)
        typer.echo(f"Wrote {unit.file}. Start it with:\n  {unit.start}\nFollow it with:\n  {unit.logs}")
        return 0
    from atoll.node.models.login import expiry_warning
    from atoll.node.monitor.command_warnings import print_warning
    from atoll.node.runtime.daemon import run_node

    if warning := expiry_warning():
        print_warning(warning)
    require_threads()
    return run_to_end(run_node(options), service=True)


def node_options(arguments: Mapping[str, Any]) -> NodeOptions:
    """Check the arguments of :func:`node`, by name, and return its options. ``atoll doctor`` may give no address."""
    from atoll.protocol.wire.address import announce_addresses, listen_addresses
    from atoll.protocol.wire.peer_records import check_name

    given = SimpleNamespace(**arguments)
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
    address, data = "" if given.address is None else read_address(given.address), given.data
    world.check(given.device, given.encode)
    if given.hours:
        minutes_of(given.hours)  # This refuses invalid hours before anything starts.
    if world.is_member and (given.hours or given.max_traffic):
        raise UsageError("--hours and --max-traffic apply to all machines of a node; give them with --node-rank 0")
    for flag, places in (("--listen", given.listen), ("--announce", given.announce)):
        if given.client and places:
            raise UsageError(
                f"--client accepts no connections, and {flag} {places[0]} says where to reach this node; leave one of "
                "them out"
            )
    if given.address is None:
        folder, listen = given.state, listen_addresses(given.listen or DEFAULT_LISTEN)
    else:
        folder = None if world.is_member else run_state(address, given.state, data=data)
        listen = where_to_listen(address, given.listen, given.client)
    converted = {
        "address": address,
        "state": folder,
        "name": given.name and check_name(given.name),
        "device_memory": None if given.device_memory is None else round(given.device_memory * 1e9),
        "precision": None if given.precision == "auto" else given.precision,
        "max_traffic": given.max_traffic and round(given.max_traffic * 1e9),
        "data": data[0] if data and len(data) == 1 else data or None,
        "val_data": tuple(given.val_data or ()),
        "data_cache": round(given.data_cache * 1e9),
        "listen": listen,
        "announce": announce_addresses(given.announce or ()),
        "client_mode": given.client,
        "watch": WatchOptions(given.http, given.tensorboard, given.wandb),
        "world": world,
        "caps": read_caps(given.max_upload, given.max_download),
    }
    same = {field.name: arguments[field.name] for field in fields(NodeOptions) if field.name in arguments}
    return NodeOptions(**same | converted)
