"""``atoll host``: plans, signs and serves a run. :mod:`atoll.bootstrap.hosting` does the work."""

from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from atoll.bootstrap.hosting import HTTP_PORT, PORT
from atoll.cli.options.hub_links import read_sources
from atoll.cli.options.inherited import Command, inherit
from atoll.cli.options.option import JsonOption, monitoring_option, network_option, option

from .observe import observe
from .plan import LIVE_OPTIONS, plan


class ServiceKind(StrEnum):
    systemd = "systemd"
    compose = "compose"
    launchd = "launchd"


_source = partial(option, group="An existing run")


def host(
    ctx: typer.Context,
    public_name: Annotated[
        str | None,
        network_option(
            "--public-name",
            "Your DNS name or IP address, or a tunnel's https:// URL.",
            "HOST[:PORT]",
        ),
    ] = None,
    state: Annotated[
        Path | None,
        option("--state", "The server's state folder.", "DIR", env=True, default="~/.local/state/atoll/host"),
    ] = None,
    name: Annotated[str | None, option("--name", "The name of a new run.", default="the model's")] = None,
    data: Annotated[
        list[str] | None,
        option(
            "--data",
            "A folder, a file or hf://OWNER/NAME. Local files are shared. Repeatable.",
            "PATH",
            callback=read_sources,
        ),
    ] = None,
    manifest: Annotated[Path | None, _source("--manifest -m", "Serve a signed manifest.", "FILE")] = None,
    join: Annotated[str | None, _source("--join", "Add this server to a live run.", "ADDRESS")] = None,
    after: Annotated[Path | None, _source("--after", "Reuse the key and URL of the run in this folder.", "DIR")] = None,
    key: Annotated[
        Path | None, option("--key -k", "The owner's key.", "KEYFILE", default="owner.key in the state folder")
    ] = None,
    service: Annotated[ServiceKind | None, option("--service", "Write the files of a service, and exit.")] = None,
    observer: Annotated[
        bool | None, option("--observer/--no-observer", "Evaluate the run here.", default="if the model fits the RAM")
    ] = None,
    listen: Annotated[
        list[str] | None,
        network_option("--listen", "Where to accept nodes. Repeatable.", "[IP:]PORT", default=f"{PORT}"),
    ] = None,
    http: Annotated[
        str | None,
        monitoring_option("--http", "Where to serve the web page, or 'off'.", "[HOST:]PORT", default=f"*:{HTTP_PORT}"),
    ] = None,
    skip_check: Annotated[bool, option("--skip-check", "Do not test the public name and the disk space.")] = False,
    pause_on_divergence: Annotated[
        bool | None,
        option(
            "--pause-on-divergence/--no-pause-on-divergence",
            "Pause the run when most nodes diverge.",
            default="in a new run",
        ),
    ] = None,
    notify_test: Annotated[
        bool, option("--notify-test", "Send one message to each URL of --notify, and exit.", group="Monitoring")
    ] = False,
    json: JsonOption = False,
    auto_tune: Annotated[
        bool | None,
        option(
            "--auto-tune/--no-auto-tune",
            "Adapt the settings and the budget as nodes come and go.",
            default="in pre-training, and with --days or --until",
        ),
    ] = None,
    **more: Any,
) -> int:
    """Plan, sign and start a run, and print how volunteers join it.

    By default, only those with the printed link can join or watch. The server shares the data, relays and averages for
    the nodes, keeps a copy of the run, and serves its page. If the model fits, it also evaluates and audits.

    Started again with the same state folder, it resumes the run with the server's earlier options, except those that
    you give. A restart can also move the deadline.

    Examples:

      atoll host --model HuggingFaceTB/SmolLM2-135M --lora 8 --data corpus/ --public-name example.org

      atoll host --days 14 --nodes 12 --gpu rtx3060 --up 20Mbit --admit ticket --data corpus/ --public-name example.org

      atoll host --preset demo --data corpus/ --upnp --max-upload 20Mbit

      atoll host --service systemd

      atoll host --expected-hours sat,sun --skip-check

      atoll host --volunteer-traffic 300GB --server-traffic 2TB --relay-rate 50Mbit --trusted-proxies 2

      atoll host --description Sailing --contact me@example.org --prompts prompts.jsonl --install URL

      atoll host --notify @webhook.txt --notify-test

      atoll host --publish USER/my-model --license apache-2.0 --invitation @public

      atoll host --preset demo --gpu cpu --tokens 3M --lr 0.01 --public-name 127.0.0.1 --listen 4001 --http 8000

      atoll host --init-from first-run --data chats.jsonl --epochs 1 --set round.quorum=3 --public-name example.org

      atoll host --after ~/.local/state/atoll/host --preset 150m --data corpus/

      atoll host --manifest run.toml --until 2030-03-01 --public-name run.example.org --verbose

      atoll host --join ADDRESS --public-name second.example.org --state /srv/atoll
    """
    from .host_steps import run_host

    return run_host(ctx)


def register(app: typer.Typer, bootstrap: Command) -> None:
    """Add the command to the application. ``bootstrap`` is passed in, because this package may not import it."""
    roles = ("manifest", "state", "json", "share_data", "data", "archive", "relay")
    own = ("address", "state", "data", "val_data", "listen", "seed", "timeout", "log", "http")
    planned = ("parameters", "layers", "width", "output", "force", "as_json", "relay_rate", "helper_rate")
    inherit(host, plan, without=(*planned, "kwh_price", "rent_price", *LIVE_OPTIONS))
    inherit(host, bootstrap, without=roles)
    inherit(host, observe, without=(*own, "max_upload", "max_download"))
    app.command(short_help="Start a run on this server.", rich_help_panel="Organise a run")(host)
