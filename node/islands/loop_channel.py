"""The messages between a user's training loop and its peer process, as JSON lines on a socket.

The loop sends one numbered request at a time and waits for the :class:`Reply` with that number. A new request cancels
an unanswered one. A :class:`Note` has no reply and cancels nothing.

Weights travel through shared memory, which belongs to the peer process from a request to its reply
and to the loop otherwise. The loop also publishes its totals in that memory's counters after every step.
"""

from typing import Any

import msgspec

from atoll.node.models.module import Inventory

MAX_LINE = 1 << 26
"""The most bytes in one message."""
NODE_SOCKET = "ATOLL_NODE_SOCKET"
"""The variable in which ``atoll node`` tells its command where to connect. The node then is the peer process, and opens
the connection with a line that has its version and carries the descriptor of the shared memory."""


class Request(msgspec.Struct, tag=True, kw_only=True):
    """A message from the loop."""

    number: int = 0


class Open(Request):
    """Connect to a run and check the model. The reply is :class:`Opened`. The fields are those of ``atoll.join``.

    A node reads only ``inventory`` and ``device``, because the volunteer's options replace the others.
    """

    inventory: Inventory
    address: str = ""
    state: str = ""
    name: str | None = None
    listen: tuple[str, ...] = ()
    announce: tuple[str, ...] = ()
    client: bool = False
    seed: int | None = None
    timeout: float = 60.0
    keep_every: float | None = None
    device: str = "own loop"
    """What the page shows as this peer's device."""
    upnp: bool = False


class Attach(Request):
    """Wait until the peer has caught up with the run. The reply is :class:`Proceed` with the weights."""


class Sync(Request):
    """Hand over the steps since the last exchange, whose change of the weights is in shared memory."""

    steps: int
    """The loop's total steps."""
    samples: int
    """The loop's total samples."""
    discard: bool = False
    """Drop these steps instead, and send the weights back."""
    proceed: bool = True
    """Reply with :class:`Proceed` when the loop may take another step. Otherwise reply at once with :class:`Reply`."""
    tokens: int = 0
    """The loop's total tokens, if it counts them."""


class Draw(Request):
    """Take leased sample units. The reply is :class:`Drawn`."""

    count: int
    wait: bool
    """Whether to wait for a lease if there is none."""


class ReadGlobal(Request):
    """Put the global weights into shared memory."""


class Note(msgspec.Struct, tag=True, kw_only=True):
    """Something that the loop has observed."""

    batch: bytes | None = None
    """The hash of one of its first steps."""
    metrics: dict[str, float] = {}
    """The means of the values that it has logged at ``outer_step``."""
    outer_step: int = 0
    warning: str | None = None
    """A warning that it has issued, for the event log."""


class Reply(msgspec.Struct, tag=True, kw_only=True):
    """The answer to the request with the same number."""

    number: int = 0


class Opened(Reply):
    """The run has been found, and the model fits it."""

    inventory: Inventory
    frozen_file: str | None
    manifest: str
    """The manifest as TOML."""
    peer: str
    run_id: bytes = b""
    """The hash of the run's first manifest."""
    state: str = ""
    """The peer's state folder."""


class Proceed(Reply):
    """The loop may continue."""

    load: bool
    """Whether shared memory holds new weights for the model."""
    steps: int
    """The number of steps after which the loop has to send the next :class:`Sync`."""
    outer_step: int
    finished: bool
    generation: int
    """The number of times that leases have been revoked."""
    peers: dict[str, str]
    rejected: bool
    """Whether steps were dropped since the last :class:`Proceed` because their update was not finite."""
    phase: int = 0
    """The number of the run's current phase."""
    manifest: str | None = None
    """That phase's manifest as TOML, if the phase has begun since the last :class:`Proceed`."""
    is_rewound: bool = False
    """Whether the run has been rewound since the last :class:`Proceed`."""
    warnings: tuple[str, ...] = ()
    """What the loop has to warn its user of."""
    batch: int = 1
    """The samples that the loop should take in a step."""


class Drawn(Reply):
    """Sample units as (start, count) pairs."""

    spans: list[tuple[int, int]]
    generation: int
    finished: bool


class Wanted(msgspec.Struct, tag=True):
    """Asks the loop to send :class:`Sync` after its current step."""


class Event(msgspec.Struct, tag=True):
    """A record of the peer's event log."""

    record: dict[str, Any]


class Dismissed(msgspec.Struct, tag=True):
    """Tells the script to exit, because its node gives the machine back or ends."""


class Failed(msgspec.Struct, tag=True):
    """The peer has stopped because of the error with this class name and message."""

    kind: str
    message: str


ToPeer = Open | Attach | Sync | Draw | ReadGlobal
ToLoop = Reply | Opened | Proceed | Drawn | Wanted | Event | Dismissed | Failed
to_peer: msgspec.json.Decoder[ToPeer | Note] = msgspec.json.Decoder(ToPeer | Note)
to_loop: msgspec.json.Decoder[ToLoop] = msgspec.json.Decoder(ToLoop)


def encode(message: Request | Note | ToLoop) -> bytes:
    """Return the line for a message."""
    return msgspec.json.encode(message) + b"\n"
