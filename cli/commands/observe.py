"""``atoll observe``: follows a run and evaluates its commits."""

from functools import partial
from typing import Annotated

import typer

from atoll.bootstrap.monitor.publication import EVERY_MINUTES
from atoll.cli.options.arguments import (
    AddressArgument,
    DataCacheOption,
    DataOption,
    DeviceOption,
    LogOption,
    SeedOption,
    ThreadsOption,
    TimeoutOption,
    warn_unused,
)
from atoll.cli.options.counts import parse_count
from atoll.cli.options.option import HttpOption, ListenOption, MaxDownloadOption, MaxUploadOption, StateOption, option
from atoll.cli.options.watch_options import DetailsOption, TensorboardOption, WandbOption
from atoll.node.reporting.console import LogStyle
from atoll.node.runtime.joining import address_to_join, run_state, where_to_listen
from atoll.node.runtime.options import ObserverOptions
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.shutdown import run_to_end
from atoll.protocol.libp2p.streams.rate_options import read_caps
from atoll.protocol.status.options import OFF, WatchOptions

from .data import ValDataOption

OnCheckpointOption = Annotated[
    str | None,
    option(
        "--on-checkpoint",
        "Run this on regular exports, without a shell. The folder replaces {} or is appended.",
        "COMMAND",
        env=True,
        group="Evaluation",
    ),
]
OnCheckpointEveryOption = Annotated[
    int | None,
    option(
        "--on-checkpoint-every",
        "The outer steps between two calls.",
        "STEPS",
        env=True,
        group="Evaluation",
        default="the run's state.checkpoint_every",
        min=1,
    ),
]
OnCheckpointTimeoutOption = Annotated[
    float,
    option(
        "--on-checkpoint-timeout",
        "End a call after this time.",
        "MINUTES",
        env=True,
        group="Evaluation",
    ),
]

_publishing = partial(option, env=True, group="Publishing")
PublishOption = Annotated[
    str | None,
    _publishing(
        "--publish",
        "The Hugging Face repository to upload to, or 'off'.",
        "USER/MODEL",
    ),
]
PublishEveryOption = Annotated[float, _publishing("--publish-every", "The time between uploads.", "MINUTES", min=0)]
PublishKeepOption = Annotated[
    int, _publishing("--publish-keep", "The uploads to keep. Older weights are deleted from the Hub.", "COUNT", min=1)
]
PublishPrivateOption = Annotated[
    bool,
    _publishing(
        "--publish-private/--publish-public",
        "Who can download the uploads.",
    ),
]
LicenseOption = Annotated[
    str | None,
    _publishing("--license", "Your licence for the model, such as apache-2.0.", "NAME|FILE", default="the base's"),
]
PromptsOption = Annotated[
    str | None,
    option(
        "--prompts",
        "Prompts whose answers the page shows, or 'off'.",
        "FILE",
        env=True,
        group="Evaluation",
        default="the last ones; `atoll host` has neutral openings for pre-training",
    ),
]


def observe(
    ctx: typer.Context,
    address: AddressArgument,
    state: StateOption = None,
    device: DeviceOption = "auto",
    threads: ThreadsOption = 0,
    data: DataOption = None,
    listen: ListenOption = None,
    seed: SeedOption = None,
    timeout: TimeoutOption = 60.0,
    every: Annotated[
        int, option("--every", "The rounds between evaluations. With 0, no data is needed.", env=True, min=0)
    ] = 1,
    log: LogOption = LogStyle.auto,
    max_tokens: Annotated[
        int | None,
        option(
            "--max-tokens",
            "Score only about this many held-out tokens.",
            "COUNT",
            env=True,
            default="all",
            parser=parse_count,
        ),
    ] = None,
    val_data: ValDataOption = None,
    data_cache: DataCacheOption = 4.0,
    http: HttpOption = None,
    tensorboard: TensorboardOption = None,
    wandb: WandbOption = None,
    max_upload: MaxUploadOption = None,
    max_download: MaxDownloadOption = None,
    on_checkpoint: OnCheckpointOption = None,
    on_checkpoint_every: OnCheckpointEveryOption = None,
    on_checkpoint_timeout: OnCheckpointTimeoutOption = 360.0,
    publish: PublishOption = None,
    publish_every: PublishEveryOption = EVERY_MINUTES,
    publish_keep: PublishKeepOption = 8,
    publish_private: PublishPrivateOption = True,
    license: LicenseOption = None,
    prompts: PromptsOption = None,
    verbose: DetailsOption = False,
) -> int:
    """Follow a run without training, and evaluate its global weights on the validation data.

    It writes `evaluation` events to events.jsonl in its state folder. `atoll host` does this for you.

    Examples:

      atoll observe ADDRESS --state ./observer --every 5 --http 8080

      atoll observe ADDRESS --on-checkpoint 'python evaluate.py {}'
    """
    from atoll.bootstrap.observer.checkpoint_command import CommandOptions, split_command
    from atoll.bootstrap.observer.publisher import PublishOptions
    from atoll.organiser.prompts import check_prompt_file, read_prompt_file

    publishing = None
    if publish is None or publish == OFF:
        warn_unused(ctx, "without --publish", "publish_every", "publish_keep", "publish_private", "license")
    else:
        from atoll.organiser.exports.hub_upload import check_upload
        from atoll.organiser.exports.licenses import own_terms

        check_upload(publish, "--publish")
        if license:
            own_terms(license)
        publishing = PublishOptions(publish, 60 * publish_every, publish_keep, publish_private, license)
    if not every:
        warn_unused(ctx, "with --every 0", "prompts")
    command = None
    if on_checkpoint is None:
        warn_unused(ctx, "without --on-checkpoint", "on_checkpoint_every", "on_checkpoint_timeout")
    elif not on_checkpoint_timeout > 0:
        raise UsageError("--on-checkpoint-timeout must be above 0; give a time such as 30m or 6h")
    else:
        command = CommandOptions(split_command(on_checkpoint), on_checkpoint_every, 60 * on_checkpoint_timeout)
    address = address_to_join(address, state, timeout, data)
    folder = run_state(address, state, "observer-", data)
    ctx.obj["state"] = folder
    if prompts is not None:
        check_prompt_file(prompts, [*(data or ()), *(val_data or ())])
    options = ObserverOptions(
        address=address,
        state=folder,
        device=device,
        threads=threads,
        data=data[0] if data and len(data) == 1 else data or None,
        val_data=tuple(val_data or ()),
        data_cache=round(data_cache * 1e9),
        listen=where_to_listen(address, listen),
        seed=seed,
        timeout=timeout,
        every=every,
        log=log,
        is_verbose=verbose,
        max_tokens=max_tokens,
        watch=WatchOptions(http, tensorboard, wandb),
        caps=read_caps(max_upload, max_download),
        read_prompts=None if prompts is None else lambda manifest: read_prompt_file(prompts, manifest=manifest),
    )
    from atoll.bootstrap.observer.entry import run_observer

    return run_to_end(run_observer(options, command, publishing), service=True)
