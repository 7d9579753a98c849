"""``atoll helper``: lends a server's link to a run's rounds."""

from dataclasses import replace
from typing import Annotated

import typer

from atoll.cli.options.arguments import AddressArgument, LogOption, TimeoutOption
from atoll.cli.options.option import (
    AnnounceOption,
    ListenOption,
    MaxDownloadOption,
    MaxUploadOption,
    StateOption,
    UpnpOption,
    option,
)
from atoll.cli.options.watch_options import DetailsOption
from atoll.node.reporting.console import LogStyle
from atoll.node.runtime.joining import address_to_join, run_state, where_to_listen
from atoll.node.runtime.options import ObserverOptions
from atoll.protocol.base.shutdown import run_to_end
from atoll.protocol.libp2p.streams.rate_options import read_caps


def helper(
    ctx: typer.Context,
    address: AddressArgument,
    state: StateOption = None,
    name: Annotated[str, option("--name", "The name on the run's page.", env=True)] = "helper",
    listen: ListenOption = None,
    announce: AnnounceOption = None,
    max_upload: MaxUploadOption = None,
    max_download: MaxDownloadOption = None,
    timeout: TimeoutOption = 60.0,
    log: LogOption = LogStyle.auto,
    verbose: DetailsOption = False,
    upnp: UpnpOption = False,
) -> int:
    """Average the updates of a run's nodes on this server, which makes their rounds faster.

    A helper needs no GPU and no data, but an open TCP port and a link that is several times as fast as a node's. You
    can stop it at any moment, and the nodes take over.

    Examples:

      atoll helper ADDRESS --listen 31337 --max-upload 500Mbit
    """
    from atoll.bootstrap.observer.entry import run_observer
    from atoll.protocol.wire.address import announce_addresses
    from atoll.protocol.wire.peer_records import check_name

    address = address_to_join(address, state, timeout)
    folder = ctx.obj["state"] = run_state(address, state, "helper-", None)
    options = ObserverOptions(
        address=address,
        state=folder,
        device="cpu",
        listen=where_to_listen(address, listen),
        timeout=timeout,
        every=0,
        log=log,
        is_verbose=verbose,
        caps=replace(read_caps(max_upload, max_download), is_helper=True),
        announce=announce_addresses(announce or ()),
        name=check_name(name),
        upnp=upnp,
    )
    return run_to_end(run_observer(options), service=True)
