"""The compressed file of a large shard has the same parts as its plain lines."""

import itertools
import random

import msgspec
import pytest

from atoll.node.data import unpacked
from atoll.node.data.formats.documents import Chunk
from atoll.node.data.unpacked import file_blocks, read_part
from atoll.protocol.base.errors import DataError


def chunks_of(seed, count):
    rng = random.Random(seed)
    words = ["sailor", "île", "a\nb", "\r", "\u2028", "reef"]
    return [Chunk(text=" ".join(rng.choices(words, k=rng.choice([1, 1, 30, 400])))) for _ in range(count)]


def written(folder, chunks):
    path = folder / "0.chunks"
    path.write_bytes(b"".join(file_blocks(chunks)))
    return path


@pytest.mark.parametrize("block", [1, 700, unpacked.BLOCK])
@pytest.mark.parametrize("count", [0, 1, 60])
def test_a_part_has_the_lines_that_start_in_its_share_of_the_plain_bytes(tmp_path, monkeypatch, block, count):
    monkeypatch.setattr(unpacked, "BLOCK", block)
    chunks = chunks_of(count, count)
    path = written(tmp_path, chunks)
    *starts, size = itertools.accumulate((len(msgspec.json.encode(chunk)) + 1 for chunk in chunks), initial=0)
    for parts in (2, 7, 200):
        for number in range(parts):
            share = range(size * number // parts, size * (number + 1) // parts)
            expected = [chunk for chunk, start in zip(chunks, starts, strict=True) if start in share]
            assert list(read_part(path, number, parts)) == expected


def test_the_file_is_smaller_than_its_text(tmp_path):
    chunks = chunks_of(0, 200)
    assert written(tmp_path, chunks).stat().st_size < sum(len(chunk.text) for chunk in chunks) / 2


@pytest.mark.parametrize("damage", [lambda data: data[:-9], lambda data: data[:5], lambda data: b"\xff" * len(data)])
def test_a_damaged_file_is_deleted_with_a_clear_error(tmp_path, damage):
    path = written(tmp_path, chunks_of(0, 20))
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(DataError, match="damaged"):
        list(read_part(path, 0, 2))
    assert not path.exists()
