"""Works out a server's options, and checks them and its ports before anything slow begins."""

import asyncio
import shlex
from dataclasses import replace

from atoll.bootstrap.observer.checkpoint_command import split_command
from atoll.node.reporting.command_warnings import print_warning
from atoll.organiser.planning.traffic_budget import TrafficBudget
from atoll.protocol.base import units
from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.libp2p.nat.forwarding import peer_ports
from atoll.protocol.libp2p.streams.rate_options import read_caps, read_relay_rate
from atoll.protocol.status.options import EVERYWHERE, WatchOptions, parse_endpoint
from atoll.protocol.wire.address import Multiaddr, announce_addresses
from atoll.protocol.wire.local_address import from_here
from atoll.protocol.wire.transport import PeerId

from .. import HTTP_PORT, PORT, licensing, publishing
from ..folder import HostFolder, Settings
from ..foreign_ipv6 import warn_of_foreign_ipv6
from ..home_router import ask_router, check_router
from ..options import HostOptions, ServerOptions
from ..reachability import check_public, free_ports, public_address
from ..tunnel import check_tunnel, tunnel_address

WAYS = (
    "--public-name is missing; behind a home router, give --upnp instead. Through a tunnel, give its URL, as in "
    "--public-name https://run.example.org; on one LAN or VPN, this machine's name there, such as pi.local; on a "
    "rented server, its DNS name or IP address. docs/host.md compares these ways"
)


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


def check_server(options: ServerOptions, before: ServerOptions, peer: PeerId | None) -> tuple[Multiaddr, Multiaddr]:
    """Return the server's public and local address.

    Args:
        options: The options in force.
        before: The options with which it has last worked.
        peer: Its id, if it has one yet.
    """
    ports = [Multiaddr.parse(text, listen=True).port for text in options.listen_addresses]
    if not all(ports):
        raise UsageError(f"--listen needs a fixed port, because it is published; give one such as {PORT}")
    public = _named_address(options, ports[0])
    _check_values(options)
    served = options if public is None else options.as_served(public)
    places = free_ports(served.listen_addresses)
    if not places:
        raise UsageError(f"--listen specifies no TCP port; give one such as {PORT}")
    _check_page(served, ports)

    forwarded = {}
    if options.upnp:
        announced = [] if public is None else [str(public)]
        forwarded = peer_ports(options.listen_addresses, announced, options.public_page_port)
    if public is None:
        public = public_address(asyncio.run(ask_router(forwarded, peer)), (), ports[0])
    elif not options.skip_check:
        warn_of_foreign_ipv6(public)
        try:
            asyncio.run(_check_way(options, public, places, forwarded, peer))
        except NetworkError as error:
            if _has_moved(options, before):
                raise
            print_warning(str(error))  # It has worked before, and the network may not be up yet.
    if public.loopback:
        if not options.is_trial(public):  # The summary of a trial says so.
            print_warning(f"only this machine can reach {public.name}; volunteers need another --public-name")
    elif not public.is_websocket:  # A tunnel or proxy reaches the page from this machine.
        _warn_of_hidden_page(options, public)
    return public, from_here(places[0])


def _named_address(options: ServerOptions, port: int) -> Multiaddr | None:
    """Return the public address that the options name, or None if the router is to be asked for it."""
    if options.is_named_by_router:
        return None
    if not (options.public_name or options.announce):
        raise UsageError(WAYS)
    if not options.has_tunnel:
        return public_address(options.public_name or None, options.announce or (), port)
    public = tunnel_address(str(options.public_name))
    if options.upnp:
        raise UsageError("a tunnel needs no ports from the router; give --no-upnp, or another --public-name")
    if not WatchOptions(options.http_or_default).serves_page or not parse_endpoint(options.http_or_default)[1]:
        raise UsageError(f"a tunnel leads to the page's port; give --http a fixed one, such as {HTTP_PORT}")
    if any(Multiaddr.parse(text, listen=True).is_websocket for text in options.listen_addresses):
        raise UsageError("a tunnel brings the nodes to the page's port; give --listen no WebSocket address")
    return public


async def _check_way(
    options: ServerOptions, public: Multiaddr, places: list[Multiaddr], forwarded: dict[int, int], peer: PeerId | None
) -> None:
    if options.has_tunnel:
        await check_tunnel(public, options.http_or_default, options.proxies_or_default)
    elif options.upnp:
        await check_router(public.name, forwarded, peer)
    else:
        await check_public(public, places, options.public_page_port)


def _check_values(options: ServerOptions) -> None:
    """Refuse now what the bootstrap peer would refuse only after the run has been signed."""
    announce_addresses(options.announce or ())
    read_caps(options.max_upload, options.max_download)
    read_relay_rate(True, options.relay_rate)
    TrafficBudget.read(options.volunteer_traffic, options.server_traffic)
    if options.archive_size is not None:
        units.parse_size(options.archive_size, "--archive-size")


def _check_page(options: ServerOptions, taken: list[int]) -> None:
    watch = WatchOptions(options.http_or_default, recruiting=options.recruiting)
    watch.check()
    if not watch.serves_page:
        return
    _, port = parse_endpoint(options.http_or_default)
    if port in taken:
        raise UsageError(f"the page and the nodes cannot share port {port}; choose another with --http or --listen")


def _warn_of_hidden_page(options: ServerOptions, public: Multiaddr) -> None:
    """Warn if volunteers cannot reach the page, unless the organiser has asked for that by naming a loopback host."""
    http = options.http_or_default
    watch = WatchOptions(http)
    if not watch.serves_page:
        return
    host, port = parse_endpoint(http)
    fix = f"give --http '{EVERYWHERE}:{port}'"
    if host not in http:
        print_warning(
            f"only this machine can open the page, because a port alone in --http means {host}; {fix} to publish it, "
            f"or --http {host}:{port} to keep it private"
        )
    elif watch.is_page_public and ":" in host and (options.upnp or public.host == "ip4"):
        print_warning(f"the page listens only on IPv6, but volunteers come over IPv4; {fix}")
    elif host == "0.0.0.0" and public.host == "ip6":
        print_warning(f"the page listens only on IPv4, but volunteers come over IPv6; {fix}")


def _has_moved(now: ServerOptions, before: ServerOptions) -> bool:
    if now.has_tunnel and now.http != before.http:
        return True
    return any(getattr(now, name) != getattr(before, name) for name in ("public_name", "announce", "listen", "upnp"))
