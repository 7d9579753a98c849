"""``atoll node``: joins a run and trains."""

from dataclasses import replace
from typing import Annotated, Literal

import typer

from atoll.cli.options.arguments import (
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
from atoll.cli.options.device_options import CompileOption, DeviceMemoryOption, PrecisionOption
from atoll.cli.options.inherited import as_words, defaults_of
from atoll.cli.options.node_flags import NodeFlags, checked_options
from atoll.cli.options.option import (
    AnnounceOption,
    HttpOption,
    ListenOption,
    MaxDownloadOption,
    MaxUploadOption,
    StateOption,
    UpnpOption,
    network_option,
    option,
)
from atoll.cli.options.stage_options import StageOption
from atoll.cli.options.watch_options import DetailsOption, TensorboardOption, WandbOption
from atoll.cli.options.world_options import (
    GpusOption,
    NnodesOption,
    NodeRankOption,
    ProcessesOption,
    RdzvEndpointOption,
    RdzvIdOption,
    RdzvTimeoutOption,
)
from atoll.node.islands.ranks.world_options import DEFAULT_TIMEOUT
from atoll.node.reporting.command_warnings import print_warning
from atoll.node.reporting.console import LogStyle
from atoll.node.runtime.options import Encode, Finish, Offload
from atoll.protocol.base.host_limits import require_threads
from atoll.protocol.base.shutdown import run_to_end

from .data import ValDataOption
from .node_script import given_command


def node(
    ctx: typer.Context,
    address: AddressArgument,
    state: StateOption = None,
    name: Annotated[
        str | None,
        option("--name", "The name that others see; '' for none.", env=True, default="two words from the peer id"),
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
            "How often to save work that is not yet averaged, at 4 bytes per parameter; 0 disables it.",
            "SECONDS",
            env=True,
            default="from 5s for a tiny model to hours for a large one",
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
        str | None,
        device_option("--hours", "Train only at these times, such as 22:00-07:00, 10pm-7am or sat,sun.", "HOURS"),
    ] = None,
    max_traffic: Annotated[
        float | None, network_option("--max-traffic", "Pause before a month's traffic exceeds this.", "GB", min=0.001)
    ] = None,
    service: Annotated[
        Literal["systemd", "launchd"] | None,
        option("--service", "Write a service that runs this command in the background, and exit."),
    ] = None,
    precision: PrecisionOption = "auto",
    verbose: DetailsOption = False,
    upnp: UpnpOption = False,
    follow: Annotated[bool, option("--follow", "Join the organiser's next run when this one ends.", env=True)] = False,
    give_way: Annotated[
        bool,
        device_option(
            "--give-way", "Pause while another program loads the GPU, and on battery. A CPU node watches the CPU."
        ),
    ] = False,
    pause_for: Annotated[
        list[str] | None,
        device_option("--pause-for", "Pause while this program runs. In WSL2 also in Windows; repeatable.", "NAME"),
    ] = None,
) -> int:
    """Join a run and train on this machine.

    Ctrl-C leaves the run cleanly, and a restarted node keeps its identity. If the run address is local, the node
    listens only on 127.0.0.1 by default.

    If the run has its own training script, put the command that starts it after --. The node ends the script to
    pause, and starts it again.

    Examples:

      atoll node 'http://run.example.org:8080/#key=KEY'

      atoll node ADDRESS --device cuda --name reef --state /var/lib/atoll

      atoll node ADDRESS --listen 31337 --announce home.example.org:31337

      atoll node ADDRESS --device-memory 8GiB --max-upload 20Mbit --http 8080

      atoll node URL --give-way --pause-for blender --follow --service systemd

      atoll node ADDRESS --hours 22:00-07:00 --max-traffic 200GB

      atoll node URL --give-way -- python train.py

      ATOLL_ADDRESS=@/run/atoll/address atoll node --data corpus/ --timeout 5m
    """
    flags = NodeFlags(
        address=address,
        state=state,
        name=name,
        device=device,
        threads=threads,
        encode=encode,
        data=data,
        listen=listen,
        announce=announce,
        client=client,
        upnp=upnp,
        seed=seed,
        timeout=timeout,
        finish=finish,
        keep_every=keep_every,
        keep_contributions=keep_contributions,
        log=log,
        val_data=val_data,
        data_cache=data_cache,
        compile=compile,
        device_memory=device_memory,
        http=http,
        tensorboard=tensorboard,
        wandb=wandb,
        gpus=gpus,
        processes=processes,
        nnodes=nnodes,
        node_rank=node_rank,
        rdzv_endpoint=rdzv_endpoint,
        rdzv_id=rdzv_id,
        rdzv_timeout=rdzv_timeout,
        offload=offload,
        skip_check=skip_check,
        max_upload=max_upload,
        max_download=max_download,
        stage=stage,
        hours=hours,
        max_traffic=max_traffic,
        precision=precision,
        give_way=give_way,
        pause_for=pause_for,
    )
    command = given_command(ctx, defaults_of(node))
    if follow:
        from .node_follow import follow_owner, in_first_run

        if service is None:
            return follow_owner(ctx, flags)
        flags = in_first_run(flags)
    options = replace(checked_options(flags), is_verbose=verbose, command=command)
    ctx.obj["state"] = options.state
    if service is not None:
        from atoll.bootstrap.hosting.services.service import write_node_agent, write_user_unit
        from atoll.bootstrap.hosting.services.service_manager import service_warnings, windows_steps
        from atoll.node.runtime.joining import service_address
        from atoll.protocol.wire.address import RunAddress

        # The service gets the options that differ from their defaults, but not --service itself.
        left_out = defaults_of(node) | {"service": service}
        words = as_words(ctx.command, {key: value for key, value in ctx.params.items() if value != left_out.get(key)})
        run_id = RunAddress.parse(options.address).run_id.hex()
        place = service_address(address, state)
        words += ["--", place] if command is None else [place, "--", *command.words]
        if service == "launchd":
            written = write_node_agent(run_id, words, state)
        else:
            written = write_user_unit(run_id, words, state, has_hours=bool(hours))
        for message in service_warnings(service):
            print_warning(message)
        typer.echo(f"{written.outcome} Start it with:\n  {written.start}\nFollow it with:\n  {written.logs}")
        for sentence, *commands in windows_steps():
            typer.echo("\n  ".join([sentence, *commands]))
        return 0
    from atoll.node.hub.login import expiry_warning
    from atoll.node.runtime.life import run_node

    if warning := expiry_warning():
        print_warning(warning)
    require_threads()
    return run_to_end(run_node(options), service=True)
