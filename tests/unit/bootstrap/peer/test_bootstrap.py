"""The bootstrap peer's own rules."""

import asyncio
import contextlib
import json
import os
import socket
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from atoll.bootstrap.peer.anchors import ANCHOR_FILE, AnchorKeeper
from atoll.bootstrap.peer.duties.address import _another_address, _only_near, _tell
from atoll.bootstrap.peer.options import BootstrapOptions, Run
from atoll.bootstrap.peer.ports import PORT_FILE, keep_ports, same_ports, wait_for_ports, were_there
from atoll.bootstrap.peer.roles import publish as publish_record
from atoll.node.reporting.events import read_events
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.anchor_gossip import exchange
from atoll.protocol.wire.anchor import Anchor, sign_anchor
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transport import PeerId
from tests.sim.host import SimTransport
from tests.sim.network import SimNetwork

from ....sim.signer import FastSigner
from ....support.unsigned_manifest import unsigned_manifest


def holder() -> tuple[socket.socket, str]:
    taken = socket.socket()
    taken.bind(("127.0.0.1", 0))
    taken.listen()
    return taken, f"/ip4/127.0.0.1/tcp/{taken.getsockname()[1]}"


def test_the_published_ports_are_waited_for() -> None:
    free, other = holder()
    free.close()
    taken, address = holder()
    said: list[str] = []

    async def body() -> None:
        waiting = asyncio.create_task(wait_for_ports([other, address], said.append, 20))
        while not said:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert not waiting.done()
        taken.close()
        await waiting

    with taken:
        asyncio.run(asyncio.wait_for(body(), 10))
    assert len(said) == 1


def test_a_port_that_stays_taken_is_an_error_and_no_other_port() -> None:
    taken, address = holder()
    with taken, pytest.raises(ResourceError, match=r"address was published with.*--listen"):
        asyncio.run(wait_for_ports([address], lambda text: None, 0))


OWNER = FastSigner(Ed25519Signer.from_seed(bytes(32)).peer_id)


def test_it_keeps_the_newest_anchor_over_restarts_and_hands_it_out(tmp_path: Path) -> None:
    unsigned = unsigned_manifest("kept", parameters=64, theta0="00" * 32, state={"chunk": 64})
    manifest = Manifest.from_dict(unsigned.model_dump(exclude={"signature"}) | {"owner": OWNER.peer_id})

    def sealed(number: int, signer: FastSigner = OWNER) -> bytes:
        return sign_anchor(Anchor(manifest.run_id, number, Head(b"\7" * 32, 3, 1, 4, 2)), signer)

    def life(log: EventLog, brought: list[bytes]) -> list[bytes]:
        """A bootstrap peer is started, brought these one after the other, and asked each time."""
        network, answers = SimNetwork(seed=1), []
        boot = network.host("boot")

        async def serve(transport: SimTransport) -> None:
            await AnchorKeeper(transport, FastSigner(transport.peer_id), manifest, tmp_path, log).start()
            await asyncio.Event().wait()

        async def visit(transport: SimTransport) -> None:
            answers.extend([await exchange(transport, boot.peer_id, anchor) for anchor in brought])

        async def main() -> None:
            boot.run(serve)
            await asyncio.sleep(1)
            network.host("visitor").run(visit)
            await asyncio.sleep(5)

        network.run(main())
        return answers

    log = EventLog(tmp_path / "events.jsonl", "boot")
    stranger = FastSigner(PeerId("stranger"))
    first = life(log, [b"", sealed(5), sealed(4), sealed(9, stranger), b""])
    assert first == [b"", sealed(5), sealed(5), sealed(5), sealed(5)]
    assert life(log, [b"", sealed(6)]) == [sealed(5), sealed(6)]
    (tmp_path / ANCHOR_FILE).write_bytes(sealed(7, stranger))
    assert life(log, [b""]) == [b""], "what stands there without the owner's signature is nothing"
    (tmp_path / ANCHOR_FILE).unlink()
    (tmp_path / ANCHOR_FILE).symlink_to("/dev/full")
    with patch.object(AnchorKeeper, "_restore"):  # That file has no end.
        assert life(log, [sealed(8), b""]) == [b"", sealed(8)], "it passes on, but does not confirm, what is not stored"
    log.close()
    events = [(e["event"], e.get("number")) for e in read_events(tmp_path / "events.jsonl")]
    unstored = [("anchor", 8), ("warning", None)]
    assert events == [("anchor", 5), ("refused", None), ("anchor", 6), ("warning", None), *unstored]


def test_a_record_that_cannot_be_published_ends_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever the reason: a clock that shows no time, for one."""
    monkeypatch.setattr("atoll.bootstrap.peer.roles.PUBLISH_EVERY", 0.0)
    manifest = unsigned_manifest("reef", parameters=64, theta0="00" * 32, state={"chunk": 64})
    signer = Ed25519Signer.from_seed(bytes(32))
    walls = iter([1e15, -1.0, 1.75e9])
    published: list[str] = []

    async def run() -> None:
        stored = asyncio.Event()

        async def publish(key: str, value: bytes, expires_in: float) -> bool:
            published.append(key)
            stored.set()
            return await asyncio.Future()

        transport: Any = SimpleNamespace(
            wall=lambda: next(walls),
            caps=SimpleNamespace(relay=0.0),
            addresses=lambda: ["/ip4/192.0.2.1/tcp/4001"],
            dht=SimpleNamespace(publish=publish),
        )
        keeper: Any = SimpleNamespace(signed=b"")
        task = asyncio.create_task(publish_record(manifest.run_id, signer, transport, keeper, log))
        done, _ = await asyncio.wait(
            [task, asyncio.create_task(stored.wait())], return_when=asyncio.FIRST_COMPLETED, timeout=10
        )
        assert task not in done
        task.cancel()

    log = EventLog(tmp_path / "events.jsonl", "boot")
    asyncio.run(run())
    log.close()
    assert len(published) == 1
    assert [event["event"] for event in read_events(tmp_path / "events.jsonl")] == ["warning", "warning"]


def test_the_address_stands_alone_and_beside_it_how_to_join(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Scripts read the one, people want the other; a file with the address may have a blank in its name."""
    manifest = unsigned_manifest("reef", parameters=64, theta0="00" * 32, state={"chunk": 64})
    signer = Ed25519Signer.from_seed(bytes(32))

    def tell(options, invitation=None):
        manifest = options.run.manifest
        run = SimpleNamespace(signer=signer, phases=SimpleNamespace(newest=SimpleNamespace(manifest=manifest)))
        watch, own = SimpleNamespace(url=None), SimpleNamespace(is_forwarded=None)
        server = SimpleNamespace(options=options, manifest=manifest, folder=tmp_path, run=run, watch=watch, own=own)
        _tell(server, "atoll:ab@here", invitation)

    file = tmp_path / "the address"
    options = BootstrapOptions(Run(manifest, b"", tmp_path), (), address_file=file)
    tell(options)
    out, err = capsys.readouterr()
    assert out == "atoll:ab@here\n"
    assert file.read_text() == out
    lines = err.splitlines()
    assert f"run {manifest.run_id.hex()[:12]} (reef, " in lines[0]
    assert "training begins when 2 nodes are there" in lines[0]
    assert lines[1] == "atoll: to join: atoll node atoll:ab@here"
    assert lines[2] == f"atoll: to join on this machine: atoll node '@{file}'"
    text = unsigned_manifest("reef", parameters=64, theta0="00" * 32, state={"chunk": 64}, data={"source": "text"})
    tell(replace(options, run=Run(text, b"", tmp_path)))
    assert capsys.readouterr().err.splitlines()[1] == "atoll: to join: atoll node atoll:ab@here --data PATH"
    tell(replace(options, as_json=True))
    out, err = capsys.readouterr()
    assert (json.loads(out)["address"], err) == ("atoll:ab@here", "")
    tell(options, "atoll:ab+secret@here")
    out, err = capsys.readouterr()
    assert (out, "secret" in err) == ("atoll:ab+secret@here\n", False)
    assert (file.read_text(), file.stat().st_mode & 0o077) == (out, 0)

    reader, writer = os.pipe()
    os.close(reader)
    with contextlib.suppress(BrokenPipeError), os.fdopen(writer, "w") as nobody:
        monkeypatch.setattr(sys, "stderr", nobody)
        tell(options)
        monkeypatch.setattr(sys, "stdout", nobody)
        tell(options)
        served = True
    assert served, "it goes on though nobody listens any more"


def test_who_publishes_an_address_of_a_private_network_is_told() -> None:
    assert "--announce" in _only_near(["/ip4/127.0.0.1/tcp/1", "/ip4/10.0.0.5/tcp/1", "/ip6/fd00::1/tcp/1"])
    assert "--announce" in _only_near(["/ip4/100.64.0.1/tcp/1"]), "a provider's own network"
    assert _only_near(["/ip4/10.0.0.5/tcp/1", "/ip4/8.8.8.8/tcp/1"]) == ""
    assert _only_near(["/dns4/reef.example.org/tcp/1"]) == ""
    assert _only_near(["/ip4/127.0.0.1/tcp/1"]) == "", "which has a warning of its own"


def test_another_address_than_the_published_one_is_told(tmp_path: Path) -> None:
    assert _another_address(tmp_path, "atoll:ab@here") == "", "the first start"
    assert _another_address(tmp_path, "atoll:ab@here") == ""
    assert _another_address(tmp_path, "atoll:ab@there") == "atoll:ab@here"
    assert _another_address(tmp_path, "atoll:ab@there") == "", "told once: it may have been published"
    assert _another_address(tmp_path, "atoll:cd@there") == "", "another run"


def test_the_port_is_kept(tmp_path: Path) -> None:
    anywhere = ("/ip4/0.0.0.0/tcp/0",)
    assert same_ports(tmp_path, anywhere) == anywhere
    keep_ports(tmp_path, ["/ip4/0.0.0.0/tcp/4001"])
    assert [path.name for path in tmp_path.iterdir()] == [PORT_FILE]
    assert same_ports(tmp_path, anywhere) == ("/ip4/0.0.0.0/tcp/4001",)
    assert same_ports(tmp_path, ("/ip4/0.0.0.0/tcp/4002",)) == ("/ip4/0.0.0.0/tcp/4002",)
    assert were_there(tmp_path, ("/ip4/0.0.0.0/tcp/4001",)), "so it waits for it, chosen or not"
    assert not were_there(tmp_path, ("/ip4/0.0.0.0/tcp/4002",))
    for nonsense in ("nonsense", "70000", ""):
        (tmp_path / PORT_FILE).write_text(nonsense)
        assert same_ports(tmp_path, anywhere) == anywhere


def test_each_address_that_it_listens_on_keeps_its_port(tmp_path: Path) -> None:
    both = ("/ip4/0.0.0.0/tcp/0", "/ip6/::/tcp/0")
    (tmp_path / PORT_FILE).write_text("4001\n")  # of a version that kept one
    assert same_ports(tmp_path, both) == ("/ip4/0.0.0.0/tcp/4001", "/ip6/::/tcp/0")
    keep_ports(tmp_path, ["/ip4/0.0.0.0/tcp/4001", "/ip6/::/tcp/4002"])
    assert same_ports(tmp_path, both) == ("/ip4/0.0.0.0/tcp/4001", "/ip6/::/tcp/4002")
    assert same_ports(tmp_path, both[:1]) == ("/ip4/0.0.0.0/tcp/4001",)
    chosen = ("/ip4/0.0.0.0/tcp/4003", "/ip6/::/tcp/4002")
    assert same_ports(tmp_path, chosen) == chosen
    assert were_there(tmp_path, chosen) == ["/ip6/::/tcp/4002"], "nobody had the other one's address yet"
