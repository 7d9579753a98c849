"""Warns of a public name whose IPv6 address is another machine's, as a router's dynamic DNS often registers it."""

import asyncio

from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.libp2p.nat.interfaces import is_own
from atoll.protocol.libp2p.peers.http_proxy import is_local
from atoll.protocol.libp2p.peers.names import look_up
from atoll.protocol.wire.address import Multiaddr

LOOK_UP_WITHIN = 4.0


def warn_of_foreign_ipv6(public: Multiaddr) -> None:
    """Warn if the name in ``public`` has such an address. A tunnel's addresses are always another machine's."""
    if public.is_websocket or not public.host.startswith("dns"):
        return
    try:
        hosts = asyncio.run(look_up("dns", public.name, LOOK_UP_WITHIN))
    except OSError, UnicodeError:  # The check of the ports reports an unknown name.
        return
    foreign = [host for host in hosts if ":" in host and not is_local(host) and not is_own(host)]
    if foreign:
        print_warning(
            f"{public.name} has the IPv6 address {foreign[0]}, which is not this machine's and may be the router's. "
            "Unless it leads here, browsers that have IPv6 may not reach the page; remove the name's "
            "AAAA record, or point it at this machine"
        )
