"""A server's total of its traffic includes the relay's, and survives restarts."""

import asyncio
from types import SimpleNamespace

import pytest

from atoll.protocol.watch.compute import server_traffic
from atoll.protocol.watch.compute.server_traffic import TRAFFIC_FILE, count_traffic, read_traffic


async def serve(folder):
    """Count for a while, and return what a kill would have left."""

    async def offload_writing(work):
        work()

    transport = SimpleNamespace(bytes_sent=100, bytes_received=200, offload_writing=offload_writing)
    counting = asyncio.create_task(count_traffic(folder, transport, lambda: 50))
    for _ in range(5):
        await asyncio.sleep(0)
    saved = read_traffic(folder)
    transport.bytes_sent += 1
    counting.cancel()
    await asyncio.wait([counting])
    assert counting.cancelled()
    return saved


@pytest.mark.parametrize(
    "damaged", [b"", b"\xff", b"[" * 9000, b'{"since": 1e300}', b'{"since": 1, "sent": -1}'], ids=len
)
def test_the_starts_add_up_after_a_damaged_file(tmp_path, monkeypatch, damaged):
    monkeypatch.setattr(server_traffic, "SAVE_EVERY", 0)
    (tmp_path / TRAFFIC_FILE).write_bytes(damaged)
    first = asyncio.run(serve(tmp_path))
    assert first.sent == 150
    asyncio.run(serve(tmp_path))
    total = read_traffic(tmp_path)
    assert total.since == first.since
    assert total.describe().endswith("302 B out and 500 B in, of which 100 B each way was relayed")


def test_a_failing_disk_does_not_end_the_server(tmp_path, monkeypatch):
    monkeypatch.setattr(server_traffic, "SAVE_EVERY", 0)
    (tmp_path / TRAFFIC_FILE).mkdir()
    assert asyncio.run(serve(tmp_path)) is None
