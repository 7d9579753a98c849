"""How the data of a later phase reaches a bootstrap peer, and from there the nodes."""

import asyncio
import hashlib
import json
import random
import shutil

import pytest
from blake3 import blake3

from atoll.bootstrap.peer.sharing import PhaseFiles
from atoll.protocol.archive.upload import ask_terms, upload
from atoll.protocol.base.errors import NetworkError, ResourceError, TransportError
from atoll.protocol.sync.data_pieces import hasher_of
from atoll.protocol.sync.files import FileServer, fetch_file, who_serves
from atoll.protocol.wire.identity import Ed25519Signer
from tests.sim.network import SimNetwork

from ....support.unsigned_manifest import unsigned_manifest

OWNER, OTHER = (Ed25519Signer.from_seed(bytes([seed]) * 32) for seed in (1, 2))
FIRST = unsigned_manifest("reef", parameters=64, theta0="00" * 32, state={"chunk": 64}).sign(OWNER)
CONTENT = random.Random(0).randbytes(600_000)


class Scene:
    """An organiser's data, and bootstrap peers on the simulated network."""

    def __init__(self, root, source="files"):
        self.root, self.network, self.shelves = root, SimNetwork(seed=1), {}
        self.data, self.files = root / "anneal", root / "run.files"
        self.data.mkdir()
        self.files.mkdir()
        (self.data / "a.txt").write_bytes(CONTENT)
        if source == "text":
            self.pieces = {blake3(CONTENT).hexdigest(): CONTENT}
            listing = f"a.txt\0{next(iter(self.pieces))}\n".encode()
        else:
            self.pieces = {hashlib.sha256(part).hexdigest(): part for part in (CONTENT[:100], CONTENT[100:])}
            pieces = [[len(part), digest] for digest, part in self.pieces.items()]
            listing = json.dumps({"files": [{"name": "a.txt", "pieces": pieces}]}).encode()
        self.list = hasher_of({"source": source})(listing).hexdigest()
        (self.files / self.list).write_bytes(listing)
        self.next = FIRST.replace(data={"source": source, "files": self.list, "path": "/on/the/laptop"})

    async def serve(self, name, paths):
        (self.root / name).mkdir(exist_ok=True)
        host = self.network.host(f"{name} {self.network.loop.time()}")

        async def program(transport):
            server = FileServer(transport, lambda peer: True)
            self.shelves[name] = PhaseFiles(transport, server, self.root / name, None, paths, print)
            await self.shelves[name].start(OTHER, FIRST)
            await server.start()
            await self.shelves[name].watch.run()

        host.run(program)
        await asyncio.sleep(1)
        return host.peer_id

    async def visit(self, work):
        done = []

        async def program(transport):
            done.extend(await asyncio.gather(work(transport), return_exceptions=True))

        self.network.host(f"visitor {self.network.loop.time()}").run(program)
        await asyncio.sleep(60)
        if isinstance(done[0], Exception):
            raise done[0]
        return done[0]

    async def upload(self, peer, key=OWNER):
        return await self.visit(lambda transport: upload(transport, key, self.next, peer, self.files, [self.data]))

    async def fetch(self, peer, digest):
        target, hasher = self.root / "node" / digest, hasher_of(self.next.data)
        await self.visit(lambda transport: fetch_file(transport, [peer], digest, target, limit=10**6, hasher=hasher))
        return target.read_bytes()

    def stored(self, name):
        return {path.name for path in (self.root / name / "files").glob("*")}


@pytest.fixture(autouse=True)
def no_threads(monkeypatch):
    async def aside(work):
        return work()

    monkeypatch.setattr("atoll.bootstrap.peer.sharing.run_in_thread", aside)


@pytest.mark.parametrize("source", ["files", "text"])
def test_a_changed_file_is_not_served_until_it_is_restored(tmp_path, source, capsys):
    scene = Scene(tmp_path, source)
    file, (digest, content) = scene.data / "a.txt", next(iter(scene.pieces.items()))

    async def after_writing(text, peer):
        file.with_suffix(".new").write_bytes(text)
        file.with_suffix(".new").replace(file)
        await asyncio.sleep(10)
        is_offered = bool(await scene.visit(lambda transport: who_serves(transport, [peer], digest)))
        assert scene.shelves["boot"].watch.has_changed(scene.next.data) != is_offered
        assert not scene.shelves["boot"].watch.has_changed({"files": "those of a later phase"})
        return is_offered, capsys.readouterr().out.count("the data has changed")

    async def main():
        peer = await scene.serve("boot", [scene.data])
        await scene.upload(peer)
        assert await after_writing(CONTENT, peer) == (True, 0)
        assert await after_writing(b"?" + CONTENT[1:], peer) == (False, 1)
        assert await after_writing(CONTENT, peer) == (True, 0)
        assert await scene.fetch(peer, digest) == content

    scene.network.run(main())


@pytest.mark.parametrize("source", ["files", "text"])
def test_uploaded_data_is_served_also_after_a_restart(tmp_path, source):
    scene = Scene(tmp_path, source)

    async def main():
        peer = await scene.serve("boot", ())
        terms = await scene.visit(lambda transport: ask_terms(transport, OWNER, scene.next, peer))
        assert terms.is_sharing
        assert scene.stored("boot") == set()
        assert await scene.upload(peer)
        for server in (peer, await scene.serve("boot", ())):
            assert {digest: await scene.fetch(server, digest) for digest in scene.pieces} == scene.pieces
        assert await scene.shelves["boot"].find(scene.next.data)

    scene.network.run(main())


def test_data_under_the_operators_path_is_not_sent(tmp_path):
    scene = Scene(tmp_path)

    async def main():
        peer = await scene.serve("boot", [scene.data])
        assert await scene.upload(peer)
        assert scene.stored("boot") == {scene.list}
        assert {digest: await scene.fetch(peer, digest) for digest in scene.pieces} == scene.pieces

    scene.network.run(main())


@pytest.mark.parametrize("is_served_in_place", [False, True])
def test_data_that_is_signed_on_the_server_is_uploaded_so_that_the_original_can_move(
    tmp_path, is_served_in_place, capsys
):
    scene = Scene(tmp_path)
    scene.next = scene.next.replace(data={"path": str(scene.data)})

    async def main():
        peer = await scene.serve("boot", ())
        if is_served_in_place:
            shutil.copytree(scene.files, tmp_path / "boot/files")
            assert await scene.visit(lambda transport: scene.shelves["boot"].find(scene.next.data))
        assert await scene.upload(peer)
        scene.data.rename(tmp_path / "moved")
        for server in (peer, await scene.serve("boot", ())):
            assert {digest: await scene.fetch(server, digest) for digest in scene.pieces} == scene.pieces
        assert await scene.shelves["boot"].find(scene.next.data)

    scene.network.run(main())
    assert "the data has changed" not in capsys.readouterr().out


def test_a_peer_that_shares_no_data_takes_only_the_list(tmp_path):
    scene = Scene(tmp_path)
    scene.next = scene.next.replace(data={"path": str(scene.data)})

    async def main():
        peer = await scene.serve("boot", None)
        assert not await scene.upload(peer)
        assert await scene.fetch(peer, scene.list)
        with pytest.raises(NetworkError, match="does not serve it"):
            await scene.fetch(peer, next(iter(scene.pieces)))

    scene.network.run(main())


def test_uploads_need_the_owners_key_the_right_content_and_room(tmp_path, monkeypatch):
    scene = Scene(tmp_path)

    async def main():
        peer = await scene.serve("boot", ())
        with pytest.raises(TransportError):
            await scene.upload(peer, OTHER)
        (scene.files / ("0" * 64)).write_bytes(b"misnamed")
        with pytest.raises(ResourceError, match="another hash"):
            await scene.upload(peer)
        monkeypatch.setattr("atoll.protocol.archive.upload.RESERVE", 1 << 62)
        with pytest.raises(ResourceError, match="room for 0"):
            await scene.upload(peer)
        assert scene.stored("boot") == set()

    scene.network.run(main())


def test_a_peer_that_was_down_gets_the_data_from_another(tmp_path):
    scene, warnings = Scene(tmp_path), []

    async def main():
        first = await scene.serve("first", ())
        (tmp_path / "late").mkdir()

        async def late(transport):
            files = PhaseFiles(transport, FileServer(transport, bool), tmp_path / "late", None, (), print)
            await files.obtain(scene.next.data, lambda: [first], warnings.append)

        scene.network.host("late").run(late)
        await asyncio.sleep(20)
        await scene.upload(first)
        assert scene.stored("late") == {scene.list, *scene.pieces}

    scene.network.run(main())
    assert len(warnings) == 1
