"""The CPU and memory limits of a container."""

import math
from pathlib import Path

import pytest

from atoll.node.islands import shared_memory as sharedmem
from atoll.node.runtime.checks.threads import check_threads
from atoll.protocol.base import host_limits as cgroup
from atoll.protocol.base import host_limits as cores
from atoll.protocol.base.child_process import exit_text
from atoll.protocol.base.errors import ResourceError


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replace the cgroup file system with an empty folder, for a process in the group ``own``."""
    monkeypatch.setattr(cgroup, "ROOT", tmp_path / "cgroup")
    monkeypatch.setattr(cgroup, "OWN", tmp_path / "own")
    return tmp_path / "cgroup"


def write(folder: Path, **files: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (folder / name.replace("__", ".")).write_text(text + "\n")


def own(root: Path, text: str) -> None:
    (root.parent / "own").write_text(text + "\n")


def test_nothing_limits_who_has_no_group(root: Path) -> None:
    assert (cgroup.allowed_processors(), cgroup.free_memory()) == (math.inf, math.inf)
    own(root, "0::/")
    write(root, cpu__max="max 100000", memory__max="max", memory__current="5")
    assert (cgroup.allowed_processors(), cgroup.free_memory()) == (math.inf, math.inf)


def test_a_limit_above_a_container_is_found_in_version_1_unless_the_machine_has_less(root: Path) -> None:
    own(root, "4:memory:/")
    files = {"memory__limit_in_bytes": str(1 << 62), "memory__usage_in_bytes": "1000"}
    write(root / "memory", **files, memory__stat="hierarchical_memory_limit 5000")
    assert cgroup.memory_limit() == cgroup.MemoryLimit(5000, 4000, f"a cgroup above {root}/memory")
    write(root / "memory", memory__stat=f"hierarchical_memory_limit {1 << 55}")
    assert cgroup.memory_limit() is None


def test_the_least_of_all_groups_above_counts(root: Path) -> None:
    own(root, "0::/a/b")
    write(root / "a", cpu__max="150000 100000", memory__max="3000", memory__current="1000")
    stat = "anon 500\nactive_file 30\ninactive_file 4\nshmem 700"
    write(root / "a" / "b", cpu__max="400000 100000", memory__max="1000", memory__current="900", memory__stat=stat)
    assert (cgroup.allowed_processors(), cgroup.free_memory()) == (1.5, 134)


def test_a_container_with_the_older_kind_of_groups_does_not_know_its_name(root: Path) -> None:
    own(root, "4:memory:/docker/feed\n3:cpu,cpuacct:/docker/feed\n0::/docker/feed")
    write(root / "cpu", cpu__cfs_quota_us="200000", cpu__cfs_period_us="100000")
    stat = "inactive_file 1\ntotal_inactive_file 50\ntotal_active_file 0"
    write(root / "memory", memory__limit_in_bytes="1000", memory__usage_in_bytes="1000", memory__stat=stat)
    assert (cgroup.allowed_processors(), cgroup.free_memory()) == (2, 50)
    write(root / "cpu", cpu__cfs_quota_us="-1")
    write(root / "memory", memory__limit_in_bytes=str(2**63 - 4096))
    assert (cgroup.allowed_processors(), cgroup.free_memory()) == (math.inf, math.inf)


@pytest.mark.parametrize(("allowed", "count"), [(0.5, 1), (1.5, 2), (4, 4), (9, 8), (math.inf, 8)])
def test_as_many_threads_as_use_up_the_share(monkeypatch: pytest.MonkeyPatch, allowed: float, count: int) -> None:
    monkeypatch.setattr("os.process_cpu_count", lambda: 8)
    monkeypatch.setattr(cores, "allowed_processors", lambda: allowed)
    assert cores.cores() == count


def test_a_model_too_large_for_the_container_is_refused_in_words(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allocating beyond the container's limit would make the kernel kill the node."""
    monkeypatch.setattr(cgroup, "free_memory", lambda: 1 << 20)
    with pytest.raises(ResourceError, match="smaller model"):
        sharedmem.SharedMemory.create(1 << 20)


@pytest.mark.parametrize(
    ("most", "pool", "status"), [("max", 256, "ok"), (512, 54, "ok"), (60, 1, "warning"), (20, 1, "error")]
)
def test_pools_and_the_doctor_respect_a_limit_on_threads(root, monkeypatch, most, pool, status) -> None:
    own(root, "0::/")
    write(root, pids__max=str(most), pids__current="10")
    monkeypatch.setattr(cgroup, "cores", lambda: 256)
    monkeypatch.setattr(cgroup.os, "getuid", lambda: 0)
    monkeypatch.delenv("OPENBLAS_NUM_THREADS", raising=False)
    monkeypatch.setenv("RAYON_NUM_THREADS", "9")
    assert cgroup.pool_threads() == pool
    assert cgroup.small_pools()["OPENBLAS_NUM_THREADS"] == str(min(pool, 4))
    assert "RAYON_NUM_THREADS" not in cgroup.small_pools()
    assert check_threads().status == status


def test_a_refused_thread_is_blamed_on_the_limit(root, monkeypatch, capsys) -> None:
    from atoll import __main__ as program
    from atoll.protocol.libp2p.daemon.p2pd import _Watch

    own(root, "0::/")
    write(root, pids__max="20", pids__current="10")
    named = "(pids.max) allows 20 threads"
    assert program._defect(RuntimeError("can't start new thread"), root) == 7
    assert named in capsys.readouterr().err
    assert named in exit_text(1, "libgomp: Thread creation failed: Resource temporarily unavailable")
    assert named not in exit_text(1, "KeyError: 3")
    watch = _Watch()
    watch.pipe_data_received(1, b"runtime/cgo: pthread_create failed: try again\n" + b"goroutine 1\n" * 99)
    assert named in watch.shortage
    with pytest.raises(ResourceError, match="10 are free"):
        cgroup.require_threads()
