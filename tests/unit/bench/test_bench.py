"""What the benchmarks share: rows that are taken up again, and rows that say why there are no others."""

import asyncio
import importlib
import os
import platform
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from bench import codecs, link, overlap
from bench.support import common
from bench.support.meter import Meter, idle
from bench.support.network import Network, Unavailable
from bench.support.peer import BenchPeer

from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.averaged_chunk import pack


@pytest.mark.slow
def test_a_row_is_taken_up_when_it_was_measured_so_and_here() -> None:
    settings = {"peers": 4, "chunk": 4096}
    row = settings | {"seconds": 1.0} | common.stamp()
    assert {"commit", "machine", "date", "load"} < set(row)
    assert common.same(row, settings)
    assert not common.same(row, settings | {"chunk": 8192})
    assert not common.same(row, settings | {"repeats": 3}), "a row of before that was said"
    assert not common.same(row | {"commit": "0000000"}, settings)
    assert not common.same(row | {"machine": "another"}, settings)


def test_rows_of_earlier_runs_stay(tmp_path: Path) -> None:
    path = tmp_path / "rows.json"
    common.write_rows(path, [{"kept": 1}])
    common.add_rows(path, [{"new": 1}])
    common.add_rows(path, [{"new": 1}, {"new": 2}])
    assert common.read_rows(path) == [{"kept": 1}, {"new": 1}, {"new": 2}]
    common.add_rows(None, [{"new": 1}])


def test_a_row_names_the_commit_of_the_code_that_was_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Benchmarks of one clone may import atoll from another."""
    git = ["git", "-C", str(tmp_path), "-c", "user.name=a", "-c", "user.email=a@b"]
    subprocess.run([*git, "init", "-q"], check=True)
    subprocess.run([*git, "commit", "-q", "--no-verify", "--allow-empty", "-m", "another"], check=True)
    head = subprocess.run([*git, "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=True)
    found = SimpleNamespace(submodule_search_locations=[str(tmp_path)])
    monkeypatch.setattr(common, "find_spec", lambda name: found)
    assert common.commit.__wrapped__() == head.stdout.strip()


@pytest.mark.parametrize(
    ("module", "options", "said"),
    [
        ("reduction", "--peers 1", "argument --peers: 1 where 2 is the least"),
        ("reduction", "--chunk 7", "argument --chunk: 7 where a power of two from 64 to 4194304 is needed"),
        ("reduction", "--repeats x", "argument --repeats: invalid"),
        ("reduction", "--json {}/none/rows.json", "argument --json: there is no folder {}/none"),
        ("reduction", "--json {}", "argument --json: {} is a folder"),
        ("reduction", "--json {}/text", "argument --json: {}/text holds no rows of a benchmark"),
        ("reduction", "--json {}/object", "argument --json: {}/object holds no rows of a benchmark"),
        ("link", "--mbit 0", "argument --mbit: 0 where more than 0 is needed"),
        ("codecs", "--elements 0", "argument --elements: 0 where"),
        ("codecs", "--elements 7", "--elements must be a multiple of"),
        ("overlap", "--codec nonsense", "argument --codec: invalid choice"),
        ("overlap", "--steps 5 --overlap 9", "overlap = 9 exceeds inner_steps = 5"),
        ("overlap", "--device nonsense", "device 'nonsense' is unknown"),
        ("lowrank", "--only nonsense", "argument --only: invalid choice"),
        ("codec_levels", "--only nonsense", "--only: no codec's name contains 'nonsense'"),
        ("learning_sweep", "--only nonsense", "--only: no variant has a name that matches 'nonsense'"),
        ("learning_sweep", "--only (", "argument --only: '(' is no regular expression"),
        ("learning_sweep", "--new-run rules --only lr", "leave them out with --new-run"),
        ("volunteers.crowd", "--cases 2", "2 has fewer volunteers than the quorum of 3"),
        ("utilisation", "--peers 1", "argument --peers: 1 where 2 is the least"),
        ("utilisation", "--steps 5 --overlap 9", "overlapped: round: overlap = 9 exceeds inner_steps = 5"),
        ("utilisation", "--preset nonsense", "plain: [model] preset: there is no 'nonsense'"),
    ],
)
def test_wrong_options_are_named_before_anything_is_measured(
    module: str,
    options: str,
    said: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    (tmp_path / "text").write_text("no JSON")
    (tmp_path / "object").write_text('{"a": 1}')
    monkeypatch.setattr(sys, "argv", [module, *options.replace("{}", str(tmp_path)).split()])
    with pytest.raises(SystemExit) as ended:
        importlib.import_module(f"bench.{module}").main()
    assert ended.value.code == 2
    assert said.replace("{}", str(tmp_path)) in " ".join(capsys.readouterr().err.split())


@pytest.mark.long
def test_stacked_replicas_learn_what_separate_learners_learn() -> None:
    import numpy as np
    from bench.support.replicas import Replicas

    from atoll.node.models.catalog import spec_of
    from atoll.node.models.config import InnerConfig, ModelConfig
    from atoll.node.training.learner import Learner

    model = ModelConfig.from_table({"width": 16, "layers": 1, "heads": 2, "ffn": 48, "context": 16})
    inner = InnerConfig(batch=2, warmup=0, momentum=0.85, grad_clip=0.1)
    text = np.random.default_rng(0).integers(0, 256, 5000, np.uint8)
    start = spec_of(model).initial()
    replicas = Replicas(model, inner, start, 3)
    learners = [Learner(model, inner, 1, 4, text, start.copy(), device="cpu") for _ in range(3)]
    for step, units in enumerate(np.arange(24).reshape(4, 3, 2)):
        replicas.step(np.stack([learners[0].samples.batch(own).tokens for own in units]), step / 4)
        for learner, own in zip(learners, units, strict=True):
            learner.step(own, step, 0)
    expected = np.stack([learner.host.numpy() for learner in learners])
    assert np.linalg.norm(replicas.weights() - expected) < 0.001 * np.linalg.norm(expected - start)


FREED = """
from bench.support.common import _status, release_freed_memory
from atoll.protocol.base.process_limits import keep_freed_memory
import os
keep_freed_memory()
blocks = [bytearray(b"1") * (1 << 20) for _ in range(48)]
del blocks
kept = _status(os.getpid())[0]
release_freed_memory()
print(kept - _status(os.getpid())[0])
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc can be told")
def test_memory_that_was_freed_before_is_not_there_to_hide_what_a_round_takes() -> None:
    done = subprocess.run(
        [sys.executable, "-c", FREED], cwd=Path(__file__).parents[3], capture_output=True, text=True, check=True
    )
    assert int(done.stdout) > 40 << 20


def test_what_is_timed_of_decoding_ends_with_the_mean_in_memory() -> None:
    """As an averager does that writes into tensors. The next round begins where the last one did."""
    peer, layout, mean = BenchPeer(0, {}), ChunkLayout(300, 128), np.linspace(-1, 1, 300, dtype=np.float32)
    params, decoded = np.zeros(300, np.float32), np.zeros(300, np.float32)
    codec = get_codec("float32")
    chunks = [pack(i, b"\x01", 1, codec.encode(mean[layout.span(i)])) for i in range(layout.count)]

    async def offload(work: Any, *arguments: Any) -> None:
        work(*arguments)
        decoded[:] = params

    peer.layout, peer.averages = layout, codec
    peer.current = SimpleNamespace(averaged=lambda commit: chunks)
    peer.replica = SimpleNamespace(params=params)  # type: ignore[assignment]
    peer.transport = SimpleNamespace(offload=offload)  # type: ignore[assignment]
    began, ended = asyncio.run(peer.decode())
    assert began <= ended
    np.testing.assert_array_equal(decoded, mean)
    asyncio.run(peer.reset())
    assert not params.any()


def test_an_implementation_that_fails_leaves_its_rows_and_a_note() -> None:
    def rows(error: Exception) -> Iterator[dict[str, Any]]:
        yield {"codec": "int8"}
        raise error

    for error, said in (
        (RuntimeError("no library for CUDA 13.9\nand how to build one"), "RuntimeError: no library for CUDA 13.9"),
        (ModuleNotFoundError("gone", name="bitsandbytes"), "bitsandbytes is not installed"),
        (AttributeError("no such kernel"), "AttributeError: no such kernel"),
    ):
        first, note = codecs.noted("bitsandbytes", lambda error=error: rows(error))  # type: ignore[misc]
        assert first == {"codec": "int8"}
        assert (note["implementation"], note["note"]) == ("bitsandbytes", said)


def test_a_round_of_a_trainer_that_encodes_is_measured_with_every_codec_that_it_has() -> None:
    rows = list(codecs.round_rows(["int8", "sparse", "lowrank", "float32"], 2 * codecs.CHUNK, 0.0, "cpu"))
    assert [row["codec"] for row in rows] == ["int8", "sparse", "float32"]
    assert all(row["round out"] > 0 and row["commit"] > 0 for row in rows)
    assert {row["shared memory"] for row in rows} == {"pageable"}


@pytest.mark.parametrize(("encoded", "most"), [((100, 100), 150), ((4, 100), 0.75 * 4 + 0.75 * 100)])
def test_the_ideal_time_counts_averages_in_the_codec_they_travel_in(encoded: tuple[int, int], most: float) -> None:
    answers = [
        {
            "began": 0.0,
            "whole": 1.0,
            "committed": 1.0,
            "cpu": 0,
            "daemon_cpu": 0,
            "parts": [(index, 8) for index in range(4)],
        }
    ]
    row = link._row(answers, [8e-6] * 4, encoded, 3 * sum(encoded), [0] * 4)
    assert row["ideal"] == pytest.approx(most)
    assert row["bytes_ratio"] == 1.0


def test_more_of_the_averages_travel_from_whoever_has_the_larger_part() -> None:
    answers = [{"began": 0.0, "whole": 1.0, "committed": 1.0, "cpu": 0, "daemon_cpu": 0, "parts": [(0, 4), (1, 2)]}]
    row = link._row(answers, [8e-6] * 3, (4, 100), 1, [0] * 3)
    up = 4 / 3 + 2 * 2 / 3 * 100
    assert row["ideal"] == pytest.approx(up)


def test_what_a_link_did_not_carry_is_told_by_when() -> None:
    rate = 1000.0
    # Half of the rate, full, half, full, nothing for two seconds; the other link was full all the time.
    shares = [0.5, 1.0, 0.5, 1.0, 0.0, 0.0]
    samples = [(0.0, [0, 0])]
    for second, share in enumerate(shares, 1):
        _, sent = samples[-1]
        samples.append((float(second), [sent[0] + int(share * rate), sent[1] + int(rate)]))
    assert idle(samples, 0.0, 6.0, [rate, rate]) == pytest.approx((0.25, 0.25, 1.0))
    # The round began and ended in the middle of a look.
    assert idle(samples, 0.5, 5.5, [rate, rate]) == pytest.approx((0.125, 0.25, 0.75))
    assert idle(samples, 4.0, 5.0, [rate, rate]) == pytest.approx((0.0, 0.5, 0.0)), "never full"
    late = [(0.0, [0]), (1.0, [950]), (2.0, [2000]), (3.0, [3000])]
    assert idle(late, 0.0, 3.0, [rate]) == pytest.approx((0.0, 0.0, 0.0)), "a look that came late"


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")
def test_a_meter_looks_at_the_start_and_at_the_end() -> None:
    began = time.monotonic()
    with Meter([os.getpid()], "lo") as meter, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one:
        one.bind(("127.0.0.1", 0))
        one.sendto(bytes(5000), one.getsockname())
    assert time.monotonic() - began < 5
    (first, (before,)), (last, (after,)) = meter.samples[0], meter.samples[-1]
    assert began <= first < last
    assert after - before >= 5000
    assert 0 <= meter.cores <= 1


def test_without_ip_there_are_no_namespaces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with pytest.raises(Unavailable, match="ip: No such file"), Network([1000.0], 0.0):
        pass


def test_steps_in_flight_are_compared_with_those_around_them() -> None:
    """A machine that becomes slower while it is measured, and steps that a flight makes a tenth longer."""
    steps, now = [], 0.0
    flights = [(10.0, 12.0), (20.0, 22.0), (30.0, 32.0)]
    while now < 40:
        touched = any(now < stop and start < now + 0.1 for start, stop in flights)
        took = (0.1 + 0.002 * now) * (1.1 if touched else 1.0)
        steps.append((now, now + took, 0.05))
        now += took
    found = overlap.beside(steps, flights)
    for inside, outside in found:
        assert np.mean([wall for wall, _ in inside]) / np.mean([wall for wall, _ in outside]) == pytest.approx(
            1.1, abs=0.03
        )
        assert {used for _, used in inside + outside} == {0.05}
    alone = [wall for _, outside in found for wall, _ in outside]
    assert len(set(alone)) == len(alone), "no step is compared with two rounds"
    assert [outside for _, outside in overlap.beside(steps, [(10.0, 20.0), (15.0, 25.0)])] == [[], []]
