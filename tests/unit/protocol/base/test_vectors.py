"""Vectors in RAM and in scratch files."""

import errno
import os
import re
import sys
from pathlib import Path

import numpy as np
import pytest

from atoll.node.islands.shared_memory import SharedMemory
from atoll.protocol.base import vectors
from atoll.protocol.base.errors import DiskFull
from atoll.protocol.base.vectors import ROLES, SMALL, Vectors, clear, copy_into, is_on_disk, release

LARGE = 3 * SMALL + 5
linux = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")


def resident(folder):
    """Return the bytes of this process's pages that belong to files in ``folder``."""
    sizes = re.findall(rf"{re.escape(str(folder))}/.*?^Rss:\s*(\d+)", Path("/proc/self/smaps").read_text(), re.S | re.M)
    assert sizes
    return 1024 * sum(map(int, sizes))


def test_roles_and_large_copies_go_on_disk_and_leave_no_file(tmp_path):
    some = Vectors(tmp_path, ["residual"])
    made = [some.zeros(9, "residual"), some.zeros(LARGE), some.zeros(LARGE, "weights"), some.zeros(SMALL)]
    assert [is_on_disk(vector[1:]) for vector in made] == [True, True, False, False]
    assert not any(vector.any() for vector in made)
    assert list(tmp_path.iterdir()) == []
    assert not is_on_disk(Vectors().zeros(LARGE))


@linux
def test_walking_over_a_vector_keeps_it_out_of_memory_and_loses_nothing(tmp_path):
    values = np.arange(LARGE, dtype=np.float32)
    vector = Vectors(tmp_path).copy(values)
    assert resident(tmp_path) == 0
    assert np.array_equal(vector, values)
    assert resident(tmp_path) >= values.nbytes
    release(vector, values)
    assert resident(tmp_path) == 0
    assert vector[-1] == values[-1] == LARGE - 1
    clear(vector[7:])
    assert resident(tmp_path) == 0
    assert vector.sum() == 21


@linux
def test_a_scratch_file_ends_with_its_last_view(tmp_path):
    before = len(os.listdir("/proc/self/fd"))
    view = Vectors(tmp_path).zeros(LARGE)[3:9]
    assert len(os.listdir("/proc/self/fd")) > before
    del view
    assert len(os.listdir("/proc/self/fd")) == before


def test_a_copy_of_parts_and_a_move_between_places(tmp_path):
    values, on_disk = np.arange(1, 7, dtype=np.float32), Vectors(tmp_path, ROLES)
    assert on_disk.copy(values, [slice(1, 2), slice(4, 6)]).tolist() == [0, 2, 0, 0, 5, 6]
    placed = on_disk.place(values, "weights")
    assert is_on_disk(placed)
    assert on_disk.place(placed, "weights") is placed
    back = Vectors(tmp_path).place(placed, "weights")
    assert (is_on_disk(back), back.tolist()) == (False, values.tolist())


def test_on_a_full_disk_only_a_temporary_copy_that_fits_falls_back_to_ram(tmp_path, monkeypatch):
    def full(descriptor, size):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(vectors, "reserve_space", full)
    on_disk = Vectors(tmp_path, ROLES)
    assert not is_on_disk(on_disk.zeros(LARGE))
    with pytest.raises(DiskFull, match="--state"):
        on_disk.zeros(LARGE, "momentum")
    monkeypatch.setattr(vectors, "available_memory", lambda: LARGE)
    with pytest.raises(DiskFull):
        on_disk.zeros(LARGE)


def test_both_sides_of_a_shared_scratch_file_know_it_and_see_the_same_values(tmp_path):
    parent = SharedMemory.create(1003, frozen=True, encoded=77, folder=tmp_path)
    child = SharedMemory(parent.fd, 1003, frozen=True, encoded=77)
    parent.reserve(encodes=True)
    parent.close()
    copy_into(parent.array, np.full(1003, 2, np.float32))
    assert (is_on_disk(child.array), child.array.sum(), child.read().steps) == (True, 2006, 0)
