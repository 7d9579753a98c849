"""A node fetches data before it is needed, and serves only what the organiser shares."""

import asyncio
import contextlib
import gzip
import hashlib
import random
import time
from types import SimpleNamespace

import pytest

from atoll.__main__ import run
from atoll.node.data.cache import ShardCache
from atoll.node.data.index import Index
from atoll.node.data.pinned import read_pinned
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.models.data_config import DataConfig
from atoll.node.runtime.fetching import data_feed, data_sharing, download_progress
from atoll.node.runtime.fetching.data_feed import open_feed
from atoll.node.runtime.fetching.data_sharing import SharedData
from atoll.node.runtime.session import Session
from atoll.organiser.data.pinning import pin_sharded, sharded_table
from atoll.protocol.base.errors import DataError, NetworkError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.files import FileServer
from tests.sim.network import SimNetwork
from tests.support.fed_node import FedNode, train_together
from tests.unit.node.data.inputs import TEXT, put


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


def signed(folder, *options):
    """Sign a run on a corpus of 30 small shards."""
    corpus = put(folder / "corpus", {f"{n}.jsonl": b'{"text": "%d%s"}\n' % (n, b" ab" * 3000) for n in range(30)})
    path = str(folder / "run.toml")
    assert run(["manifest", "new", "-o", path, "--data", str(corpus), "-H", "2", *options]) == 0
    assert run(["manifest", "sign", path, "--key", str(folder / "key")]) == 0
    return Manifest.load(path)


@pytest.fixture
def small_shards(monkeypatch):
    monkeypatch.setattr("atoll.node.data.index.SHARD_BYTES", 9000)


@pytest.mark.slow
@pytest.mark.usefixtures("small_shards")
@pytest.mark.parametrize(("options", "is_allotted"), [((), True), (("--set", "data.epoch_units=0"), False)])
def test_new_runs_with_many_shards_have_allotments(tmp_path, options, is_allotted):
    assert bool(signed(tmp_path, *options).data.get("epoch_units")) == is_allotted


@pytest.mark.slow
def test_a_node_is_warned_once_when_it_repeats_its_private_data_too_often(tmp_path):
    assert run(["manifest", "new", "-o", str(tmp_path / "run.toml"), "--data", "private", "-H", "2"]) == 0
    assert run(["manifest", "sign", str(tmp_path / "run.toml"), "--key", str(tmp_path / "key")]) == 0
    node = FedNode("a", tmp_path / "a", Manifest.load(tmp_path / "run.toml"), speed=1)
    node.session.data = node.session.data.model_copy(update={"path": str(put(tmp_path / "own", {"a.txt": TEXT * 9}))})

    async def warnings_after_epochs():
        async with open_feed(node.session, None) as feed:
            for _ in range(6):
                feed.assign([(0, feed._schedule.units)])
                yield sum("more than 4 times" in event.get("message", "") for event in node.events)

    async def main():
        return [count async for count in warnings_after_epochs()]

    assert asyncio.run(main()) == [0, 0, 0, 0, 1, 1]


@pytest.mark.slow
def test_a_small_data_set_has_adjacent_leases(tmp_path):
    assert "epoch_units" not in signed(tmp_path).data


@pytest.mark.slow
@pytest.mark.usefixtures("small_shards")
def test_nodes_prepare_their_own_shards_beyond_their_leases(tmp_path):
    manifest = signed(tmp_path)
    nodes = [FedNode(name, tmp_path / name, manifest, speed=40) for name in "ab"]

    def parts(node):
        return {path.name for path in (node.session.folder / "data/shards").glob("*.tokens")}

    ends = time.monotonic() + 60
    asyncio.run(train_together(nodes, lambda: min(len(parts(n)) for n in nodes) > 8 or time.monotonic() > ends, 0.1))
    slots = manifest.data["epoch_units"] // 30
    assert all(len(parts(node)) > 8 and node.drawn + node.leased < 4 * slots for node in nodes)
    assert len(parts(nodes[0]) & parts(nodes[1])) <= 4


@pytest.mark.slow
@pytest.mark.usefixtures("small_shards")
def test_a_full_cache_keeps_the_files_that_take_turns(tmp_path, monkeypatch):
    monkeypatch.setattr("atoll.organiser.data.preparation.COMPRESSED_FROM", 0)
    monkeypatch.setattr("atoll.organiser.data.preparation.shard_size", lambda _: 10**6)  # One piece, as on the Hub.
    rng = random.Random(0)
    rows = [b'{"text": "%x"}\n' % rng.getrandbits(2000) for _ in range(2000)]
    corpus = put(tmp_path / "large", {f"{n}.jsonl.gz": gzip.compress(b"".join(rows[n::24])) for n in range(24)})
    node = FedNode("a", tmp_path / "a", signed(tmp_path, "--data", str(corpus)), speed=1)
    monkeypatch.setattr(data_feed, "PLAN_EVERY", 0.01)
    monkeypatch.setattr(data_feed.DataFeed, "_plan", lambda *_: [])
    monkeypatch.setattr(data_feed, "DEFAULT_LIMIT", 1)  # A node with the default cache is warned too.

    async def main():
        async with asyncio.timeout(120), open_feed(node.session, 1) as feed:
            task = asyncio.create_task(feed.run())
            for unit in range(0, feed._schedule.units, feed._schedule.units // 20):
                while not feed.ready([(unit, 1)], 1):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            task.cancel()
            await asyncio.wait([task])
            assert len(list(feed._cache.shards.glob("*.chunks"))) == 24
            assert len(list(feed._cache.shards.glob("*.tokens"))) <= 8
            await feed.prepare_validation()
            assert all(feed._cache.tokens(part).exists() for part in feed._schedule.validation)

    asyncio.run(main())
    assert any("exceeds --data-cache" in event.get("message", "") for event in node.events)


@pytest.mark.slow
@pytest.mark.usefixtures("small_shards")
def test_a_wrong_epoch_is_refused(tmp_path):
    manifest = signed(tmp_path)
    node = FedNode("a", tmp_path / "a", manifest.replace(data={"epoch_units": 10**6}), speed=40)
    with pytest.raises(DataError, match="would repeat samples"):
        asyncio.run(train_together([node], lambda: True))


def served(tmp_path, monkeypatch, offering, **changes):
    """Return whether a node with a copy of the data serves it, when the peers ``offering`` do."""
    corpus = put(tmp_path / "corpus", {"a.txt": TEXT})
    data = pin_sharded(DataConfig.from_table(sharded_table(corpus)), ByteTokenizer())
    cache, files = ShardCache(tmp_path / "data"), {}
    cache.set_index(listing := read_pinned(data))
    cache.write_paths([corpus / "a.txt"])
    cache.download(digest := Index.decode(listing).files[0].pieces[0].digest).write_bytes(b"downloaded")

    async def who_serves(transport, peers, digest):
        return [peer for peer in peers if peer in offering]

    async def main():
        session = SimpleNamespace(
            data=data.model_copy(update=changes),
            transport=SimpleNamespace(contacts=lambda: ["bootstrap", "node"]),
            bootstrap=lambda: ["bootstrap"],
            files=SimpleNamespace(add=lambda digest, path, *_: files.update({digest: path})),
            event=None,
        )
        task = asyncio.create_task(SharedData(session, cache).pass_on())
        await asyncio.wait([task], timeout=0.3 if offering == ["node"] else 30)
        task.cancel()

    monkeypatch.setattr(data_sharing, "who_serves", who_serves)
    asyncio.run(main())
    return digest in files


def test_an_own_copy_is_served_once_a_bootstrap_peer_has_offered_the_data(tmp_path, monkeypatch):
    assert not served(tmp_path, monkeypatch, ["node"])
    assert served(tmp_path, monkeypatch, ["bootstrap"])
    assert served(tmp_path, monkeypatch, [])  # after a restart, while the bootstrap peer is down


@pytest.mark.parametrize(("source", "is_served"), [("files", True), ("hub", False), ("private", False)])
def test_only_pieces_from_peers_are_passed_on(tmp_path, monkeypatch, source, is_served):
    assert served(tmp_path, monkeypatch, ["bootstrap"], source=source, path=None) == is_served


def test_pieces_come_from_other_nodes_while_the_bootstrap_peer_is_down(tmp_path):
    network, pieces = SimNetwork(seed=1), {hashlib.sha256(data).hexdigest(): data for data in (b"one", b"two")}
    hosts = {name: network.host(name) for name in ("bootstrap", "liar", "early", "late")}
    bootstrap = [hosts["bootstrap"].peer_id]

    def serving(contents):
        async def serve(transport):
            files = FileServer(transport, bool)
            for digest, content in contents.items():
                (path := tmp_path / f"{transport.peer_id}-{digest}").write_bytes(content)
                files.add(digest, path)
            await files.start()
            await asyncio.Event().wait()

        return serve

    async def download(transport, others):
        transport.contacts = lambda: [hosts[name].peer_id for name in others]
        data, files = DataConfig(source="files"), FileServer(transport, bool)
        session = SimpleNamespace(
            data=data, transport=transport, files=files, bootstrap=bootstrap.copy, event=lambda *_, **__: 0
        )
        cache, times = ShardCache(tmp_path / transport.peer_id), [transport.now()]
        shared = SharedData(session, cache)
        await files.start()
        for digest, content in pieces.items():
            await shared.get("a.txt", digest, 3)
            assert cache.download(digest).read_bytes() == content
            times.append(transport.now())
        return shared, times

    async def early(transport):
        await download(transport, [])
        await asyncio.Event().wait()

    async def late(transport):
        shared, times = await download(transport, ["liar", "early"])
        assert times[2] - times[1] < 1  # Only the first piece waits for the bootstrap peer.
        assert await shared.has_any(list(pieces))
        with pytest.raises(NetworkError, match="no node that answers has it"):
            await shared.get("b.txt", "0" * 64, 3)

    async def main():
        hosts["bootstrap"].run(serving(pieces))
        hosts["liar"].run(serving(dict.fromkeys(pieces, b"bad")))
        await asyncio.sleep(1)
        hosts["early"].run(early)
        await asyncio.sleep(5)
        hosts["bootstrap"].crash()
        await hosts["late"].run(late)

    network.run(main())


def test_a_session_knows_the_cursor_once_its_peer_has_a_state():
    class Newcomer:
        replica = None

    async def attend(peer):
        async with session.running_peer(peer):
            pass

    phase_context = SimpleNamespace(follower=SimpleNamespace(attending=lambda peer: contextlib.nullcontext()))
    session, peer = Session(*[None] * 10, phase_context=phase_context), Newcomer()
    asyncio.run(attend(peer))
    assert session.cursor() is None
    peer.replica = SimpleNamespace(position=SimpleNamespace(cursor=7))
    assert session.cursor() == 7
    del peer
    assert session.cursor() is None


@pytest.mark.parametrize(
    ("error", "patience", "faults"), [(DataError, 60, 2), (NetworkError, 60, 0), (NetworkError, 0, 2)]
)
def test_a_fault_is_reported_until_the_shard_arrives(monkeypatch, error, patience, faults):
    failures, reported, prepared = [error("gone"), error("gone")], [], []

    async def prepare(part, worker):
        if failures:
            raise failures.pop()
        prepared.append(part)

    def on_fault(fault):
        reported.append(fault and type(fault))
        feed._wanted = {}  # The lease lapses while the node waits.

    monkeypatch.setattr(data_feed, "RETRY_DELAY", 0.0)
    monkeypatch.setattr(data_feed, "PATIENCE", patience)
    feed = object.__new__(data_feed.DataFeed)
    vars(feed).update(_wanted={"part": True}, _worker=None, _prepare=prepare, _warn=len, fault=None, on_fault=on_fault)
    asyncio.run(feed._prepare_patiently("part"))
    assert prepared == ["part"]
    assert reported == ([error] * faults + [None] if faults else [])

    failures.append(DataError("in a run that cannot be steered"))
    vars(feed).update(_wanted={"part": True}, on_fault=None)
    with pytest.raises(DataError):
        asyncio.run(feed._prepare_patiently("part"))


def test_a_reported_download_also_reports_its_end():
    events = []
    progress = download_progress.DownloadProgress(lambda event, **fields: events.append(fields))
    for name, done in [("a", 1), ("a", 2), ("a", 9), ("b", 9)]:
        progress.report(name, done, 9, is_background=True)
    assert events == [{"file": "a", "done": done, "total": 9, "background": True} for done in (1, 9)]
