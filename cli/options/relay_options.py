"""The options of ``atoll bootstrap`` for relaying and helping."""

from typing import Annotated

from atoll.cli.options.option import network_option
from atoll.protocol.libp2p.streams.rate_options import RELAY_RATE

RelayOption = Annotated[bool, network_option("--relay", "Relay between nodes that are both behind NAT.")]
HelperOption = Annotated[
    bool | None,
    network_option(
        "--helper/--no-helper",
        "Average for the nodes, within --max-upload or else the relay's rate.",
        default="if it keeps the run and relays",
    ),
]
RelayRateOption = Annotated[
    str | None,
    network_option(
        "--relay-rate",
        "The most to relay, within the caps.",
        "RATE",
        default=RELAY_RATE,
    ),
]
