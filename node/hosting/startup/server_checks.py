"""Works out a server's options, and checks them and its ports before anything slow begins."""

from __future__ import annotations

import asyncio
import shlex
from dataclasses import replace

from atoll.node.monitor.command_warnings import print_warning
from atoll.node.planning.traffic_budget import TrafficBudget
from atoll.node.runtime.checkpoint_command import split_command
from atoll.protocol.base import units
from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.libp2p.streams.rate_options import read_caps, read_relay_rate
from atoll.protocol.watch.options import WatchOptions, parse_endpoint
from atoll.protocol.wire.address import Multiaddr, announce_addresses

from .. import PORT, licensing, publishing
from ..folder import HostFolder, Settings
from ..options import HostOptions, ServerOptions
from ..reachability import check_public, free_ports, from_here, public_address


def options_in_force(folder: HostFolder, given: HostOptions, resumed: Settings | None) -> ServerOptions:
    """Return the given options over those of the run that resumes, in the form in which they are remembered."""
    options = given.server
    is_from_elsewhere = given.call.manifest is not None or given.call.join is not None
    if is_from_elsewhere or (resumed is not None and resumed.needs_data_copy):
        options = replace(options, data=given.run.data)
    if resumed is not None:
        options = options.over(resumed.options)

    options = publishing.checked(folder, options, is_given=given.server.publish is not None)
    if given.server.license is not None:
        options = replace(options, license=licensing.keep_license(folder, given.server.license))
    if given.server.on_checkpoint is not None:
        # The program is found now, because a service has another PATH and directory.
        options = replace(options, on_checkpoint=shlex.join(split_command(given.server.on_checkpoint)))
    return replace(options, listen=options.listen_or_default, http=options.http_or_default)


def check_server(options: ServerOptions, before: ServerOptions) -> tuple[Multiaddr, Multiaddr]:
    """Return the server's public and local address. ``before`` are the options with which it has last worked."""
    ports = [Multiaddr.parse(text, listen=True).port for text in options.listen_addresses]
    if not all(ports):
        raise UsageError(f"--listen needs a fixed port, because it is published; give one such as {PORT}")
    public = public_address(options.public_name, options.announce or (), ports[0])
    _check_values(options)
    places = free_ports(options.listen_addresses)
    if not places:
        raise UsageError(f"--listen names no TCP port; give one such as {PORT}")
    _check_page(options, ports)

    if not options.skip_check:
        try:
            asyncio.run(check_public(public, places))
        except NetworkError as error:
            if _has_moved(options, before):
                raise
            print_warning(str(error))  # It has worked before, and the network may not be up yet.
    if public.loopback:
        print_warning(f"only this machine can reach {public.name}; volunteers need another --public-name")
    return public, from_here(places[0])


def _check_values(options: ServerOptions) -> None:
    """Refuse now what the bootstrap peer would refuse only after the run has been signed."""
    announce_addresses(options.announce or ())
    read_caps(options.max_upload, options.max_download)
    read_relay_rate(True, options.relay_rate)
    TrafficBudget.read(options.volunteer_traffic, options.server_traffic)
    if options.archive_size is not None:
        units.parse_size(options.archive_size, "--archive-size")


def _check_page(options: ServerOptions, peer_ports: list[int]) -> None:
    watch = WatchOptions(options.http_or_default, recruiting=options.recruiting)
    watch.check()
    if not watch.serves_page:
        return
    _, port = parse_endpoint(options.http_or_default)
    if port in peer_ports:
        raise UsageError(f"the page and the peers cannot share port {port}; choose another with --http or --listen")


def _has_moved(now: ServerOptions, before: ServerOptions) -> bool:
    return now.public_name != before.public_name or now.announce != before.announce or now.listen != before.listen
