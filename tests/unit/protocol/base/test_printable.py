"""Nothing that others say steers the terminal of who reads it."""

import asyncio
import io
from pathlib import Path

import msgspec
import pytest
from rich.console import Console

from atoll import __main__ as command_line
from atoll.node.reporting.console import ConsoleEcho, LogStyle
from atoll.node.reporting.events import read_events
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.printable import harmless, printable
from atoll.protocol.sync.client import Declined, ask
from atoll.protocol.sync.messages import PROTOCOL, GetHeads, Heads, Refused
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transport import Stream
from tests.sim.host import SimTransport
from tests.sim.network import SimNetwork

EVIL = "\x1b]0;owned\x07\x1b[2J\x9b1A\u202e all fine\n12:00:00 committed"


def is_harmless(text: str) -> bool:
    return text.isprintable() and "all fine 12:00:00 committed" in text


def test_one_line_of_bounded_length() -> None:
    assert is_harmless(printable(EVIL))
    assert printable("a\nb" * 4000, 20) == "a ba ba ba ba ba ba…"
    assert printable("Größe: 3 µs, “ja”") == "Größe: 3 µs, “ja”"
    assert printable("caf\udce9") == "caf\ufffd"
    assert harmless("a\n\tb\x1b") == "a\n\tb\ufffd"


def test_what_a_donor_refuses_with() -> None:
    async def refuse(stream: Stream) -> None:
        await stream.receive(1000)
        await stream.send(encode(Refused(EVIL, False)))
        await stream.receive(1000)

    async def serve(transport: SimTransport) -> None:
        await transport.serve(PROTOCOL, refuse)
        await asyncio.Event().wait()

    async def visit(transport: SimTransport) -> None:
        with pytest.raises(Declined) as caught:
            await ask(transport, donor.peer_id, GetHeads(), Heads, limit=1000, patience=5)
        said.append(str(caught.value))

    async def main() -> None:
        donor.run(serve)
        await asyncio.sleep(1)
        network.host("visitor").run(visit)
        await asyncio.sleep(5)

    network, said = SimNetwork(seed=1), list[str]()
    donor = network.host("donor")
    network.run(main())
    assert list(map(is_harmless, said)) == [True]


def test_what_is_said_of_a_malformed_message() -> None:
    from atoll.protocol.wire.messages import decode

    fields = [b"", "p", 0.0, 0.0, [], EVIL]
    with pytest.raises(PeerMisbehaved) as caught:
        decode(msgspec.msgpack.encode(fields), Record)
    assert str(caught.value).isprintable()


def test_events_on_the_screen_and_in_the_log(tmp_path: Path) -> None:
    out = io.StringIO()
    echo = ConsoleEcho(LogStyle.plain, console=Console(file=out, highlight=False, width=300))
    log = EventLog(tmp_path / "events.jsonl", "p", echo=echo)
    log.write("refused", peer="q", reason=EVIL, fault="hostile")
    log.write("unreached", reasons={"q": EVIL})
    log.close()
    lines = out.getvalue().splitlines()
    assert len(lines) == 2
    assert all(map(is_harmless, lines))
    refused, _ = read_events(tmp_path / "events.jsonl")
    assert is_harmless(refused["reason"])


def test_errors(capsys: pytest.CaptureFixture[str]) -> None:
    command_line._fail(EVIL, 4)
    assert is_harmless(capsys.readouterr().err.removesuffix("\n"))
