"""The memory that a reducer's evidence takes."""

import tracemalloc

from atoll.protocol.averaging.evidence import IN_MEMORY, Evidence


def test_the_evidence_of_many_short_rounds_shares_one_allowance_of_ram(tmp_path):
    evidence, size = Evidence(None, None, tmp_path), IN_MEMORY // 3
    tracemalloc.start()
    try:
        for number in range(8):
            shelf = evidence.shelf(bytes([number]), ["a", "b"])
            shelf.put(b"average", [(bytes([member]) * size, b"signature") for member in range(2)])
        assert tracemalloc.get_traced_memory()[0] < IN_MEMORY + size
    finally:
        tracemalloc.stop()
    assert [shelf.read(stored) for stored, _ in shelf.take("b", b"average")] == [bytes(size), b"\1" * size]
