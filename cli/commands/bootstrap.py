"""The ``atoll bootstrap`` command."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from atoll.bootstrap.peer.archive import ArchiveOptions, parse_size
from atoll.cli.options.option import (
    AnnounceOption,
    ContactOption,
    DescriptionOption,
    HardwareOption,
    HttpOption,
    InstallOption,
    InvitationOption,
    JsonOption,
    ListenOption,
    MaxDownloadOption,
    MaxUploadOption,
    StateOption,
    UpnpOption,
    monitoring_option,
    network_option,
    option,
)
from atoll.cli.options.relay_options import HelperOption, RelayOption, RelayRateOption
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.shutdown import run_to_end
from atoll.protocol.libp2p.daemon.ports import ALL_INTERFACES
from atoll.protocol.libp2p.daemon.proxied import TRUSTED_PROXIES
from atoll.protocol.libp2p.streams.rate_options import read_caps, read_relay_rate
from atoll.protocol.status.options import WatchOptions
from atoll.protocol.watch.about import Recruiting

_archive = partial(option, env=True, group="Archive")


def bootstrap(
    ctx: typer.Context,
    manifest: Annotated[Path, option("--manifest -m", "The run's signed manifest.", "FILE", env=True)],
    state: StateOption = None,
    listen: ListenOption = None,
    announce: AnnounceOption = None,
    peer: Annotated[
        list[str] | None,
        network_option(
            "--peer",
            "Another server of this run: its address after the @. Repeatable.",
            "MULTIADDR",
            envvar="ATOLL_PEERS",
        ),
    ] = None,
    address_file: Annotated[
        Path | None,
        option("--address-file", "Also write the run address here. Nodes take it as @FILE.", "FILE", env=True),
    ] = None,
    json: JsonOption = False,
    share_data: Annotated[
        bool,
        option("--share-data", "Serve the run's data to admitted nodes, which then need no copy.", env=True),
    ] = False,
    data: Annotated[
        list[Path] | None,
        typer.Argument(metavar="PATH", help="With --share-data: where the data is.", show_default="as in the manifest"),
    ] = None,
    http: HttpOption = None,
    archive: Annotated[
        bool, _archive("--archive", "Keep the run's state and history, so that it survives when all nodes leave.")
    ] = False,
    archive_size: Annotated[
        str, _archive("--archive-size", "Disk space for old checkpoints and averages.", "SIZE")
    ] = "20GB",
    delegation: Annotated[
        Path | None,
        _archive(
            "--delegation",
            "The output of `atoll anchor delegate`.",
            "FILE",
            default="`delegation` in the state folder",
        ),
    ] = None,
    anchor_every: Annotated[
        int, _archive("--anchor-every", "How often to sign the history.", "SECONDS", min=1, max=86400)
    ] = 300,
    relay: RelayOption = False,
    relay_rate: RelayRateOption = None,
    max_upload: MaxUploadOption = None,
    max_download: MaxDownloadOption = None,
    description: DescriptionOption = None,
    contact: ContactOption = None,
    hardware: HardwareOption = None,
    install: InstallOption = None,
    invitation: InvitationOption = None,
    helper: HelperOption = None,
    notify: Annotated[
        list[str] | None,
        monitoring_option(
            "--notify",
            "A webhook or Apprise URL for alerts and a daily summary, or @FILE or 'off'. Repeatable.",
            "URL",
        ),
    ] = None,
    upnp: UpnpOption = False,
    trusted_proxies: Annotated[
        int,
        network_option(
            "--trusted-proxies",
            "The proxies that append to X-Forwarded-For. Too high a number lets visitors fake their address.",
            "N",
            min=0,
            max=16,
        ),
    ] = TRUSTED_PROXIES,
) -> int:
    """Start a bare server for a signed manifest, and print the run's address.

    Most runs use `atoll host` instead. The address is the only thing on standard output, and stays the same after a
    restart on the same port. In a private run it holds the link's secret, so send it like a password.

    Examples:

      atoll bootstrap --manifest run.toml --listen 31337 --share-data

      atoll bootstrap -m run.toml --listen 31337 --archive --archive-size 100GB

      atoll bootstrap -m run.toml --announce run.example.org:31337 --http 0.0.0.0:8080
    """
    from atoll.bootstrap.monitor.alerts.receivers import open_receivers, read_urls
    from atoll.bootstrap.peer.entry import run_bootstrap
    from atoll.bootstrap.peer.options import BootstrapOptions, load_run
    from atoll.protocol.wire.address import announce_addresses, listen_addresses, read_address

    if data and not share_data:
        raise UsageError(
            f"unexpected argument {data[0]}; put --manifest before a manifest, or --share-data before data"
        )
    for name in ("archive_size", "delegation", "anchor_every"):
        if not archive and getattr(ctx.get_parameter_source(name), "name", "") == "COMMANDLINE":
            raise UsageError(f"--{name.replace('_', '-')} is a setting of the archive; add --archive")
    if helper and not archive:
        raise UsageError("--helper needs a server that follows the run; add --archive")
    if helper is None:
        helper = archive and relay
    archiving = ArchiveOptions(parse_size(archive_size), anchor_every, delegation) if archive else None
    run = load_run(manifest, state)
    ctx.obj["state"] = run.folder
    recruiting = Recruiting(description, contact, hardware, install, invitation and read_address(invitation))
    if invitation:
        recruiting.check(run.manifest)
    options = BootstrapOptions(
        run=run,
        listen=listen_addresses(listen or ALL_INTERFACES),
        announce=announce_addresses(announce or ()),
        peers=tuple(address.strip() for text in peer or () for address in text.split(",")),
        address_file=address_file,
        as_json=json,
        archive=archiving,
        share_data=tuple(data or ()) if share_data else None,
        watch=WatchOptions(http, recruiting=recruiting, notify=tuple(read_urls(notify or ()))),
        relay_rate=read_relay_rate(relay, relay_rate),
        caps=replace(read_caps(max_upload, max_download), is_helper=helper),
        upnp=upnp,
        trusted_proxies=trusted_proxies,
    )
    if options.watch.notify:
        open_receivers(options.watch.notify)  # A wrong URL is refused before anything starts.
    return run_to_end(run_bootstrap(options), service=True)


def register(app: typer.Typer) -> None:
    """Add the ``bootstrap`` command to the application."""
    app.command(short_help="Serve a run's manifest, and print its address.", rich_help_panel="More commands")(bootstrap)
