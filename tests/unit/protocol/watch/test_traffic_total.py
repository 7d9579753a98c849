"""A server's total of its traffic includes the relay's, and survives restarts."""

import asyncio
from types import SimpleNamespace

import pytest

from atoll.bootstrap import traffic
from atoll.protocol.watch.compute.server_traffic import TRAFFIC_FILE, read_traffic


async def serve(folder):
    """Count for a while, and return what a kill would have left."""

    async def offload_writing(work):
        work()

    transport = SimpleNamespace(bytes_sent=100, bytes_received=200, offload_writing=offload_writing)
    counting = asyncio.create_task(traffic.count_traffic(folder, transport, lambda: 50))
    for _ in range(5):
        await asyncio.sleep(0)
    saved = read_traffic(folder)
    transport.bytes_sent += 1
    counting.cancel()
    await asyncio.wait([counting])
    assert counting.cancelled()
    return saved


@pytest.mark.parametrize(
    "damaged", [b"", b"\xff", b"[" * 9000, b'{"since": "soon"}', b'{"since": "2020-01-01", "sent": -1}'], ids=len
)
def test_the_starts_add_up_after_a_damaged_file(tmp_path, monkeypatch, damaged):
    monkeypatch.setattr(traffic, "SAVE_EVERY", 0)
    (tmp_path / TRAFFIC_FILE).write_bytes(damaged)
    first = asyncio.run(serve(tmp_path))
    assert first.sent == 150
    asyncio.run(serve(tmp_path))
    total = read_traffic(tmp_path)
    assert total.describe().endswith("302 B out and 500 B in, of which 100 B each way was relayed")


def test_a_restart_keeps_the_first_day(tmp_path):
    (tmp_path / TRAFFIC_FILE).write_text('{"since": "2020-01-01"}')
    asyncio.run(serve(tmp_path))
    assert "since 2020-01-01: 151 B out" in read_traffic(tmp_path).describe()


def test_a_failing_disk_does_not_end_the_server(tmp_path, monkeypatch):
    monkeypatch.setattr(traffic, "SAVE_EVERY", 0)
    (tmp_path / TRAFFIC_FILE).mkdir()
    assert asyncio.run(serve(tmp_path)) is None
