"""Compares atoll's all-reduce with hivemind's averager on loopback: ``python -m bench.reduction``.

Each peer is a process with its own p2p daemon. These measurements take turns on the same data, so that background load
affects them equally:

- ``libp2p`` and ``streams``: all pairs only transfer as many bytes as a round does, over raw p2p daemon streams and
  over atoll's streams, which limit the bytes in flight.
- atoll, by default with the settings of a new run: the time from the final roster until every peer has all averaged
  chunks, and until the commit. Then the time to decode the chunks and to apply the commit.
- ``atoll mean``: the same peers with the plain mean, which is what hivemind computes. ``x mean`` is the median over the
  turns of atoll's time divided by this one, both including decoding.
- hivemind's DecentralizedAverager with the closest codec: the time from the assembled group to the end of the
  all-reduce, without matchmaking. This includes adding the decoded averages to its tensors.

Afterwards, gloo's ``all_reduce`` sums the same values as float32 and divides them. It shows the limit without
encryption or fault tolerance.

``faster`` is the median over the turns of hivemind's time divided by atoll's time including decoding, shown with its
minimum and maximum. ``to chunks`` is the same median without decoding. If both do not fit in memory at once, which the
``turns`` column shows, these are ratios of medians.

Memory is the growth of a peer's processes from before anything was sent. It excludes the p2p daemons, which are the
same on both sides. ``of encoded`` is the memory above 64 MiB divided by the size of the encoded contribution. Bytes are
the streams' traffic, including control messages, divided by (n-1) times the encoded sizes of a contribution and an
average together.

Without --peers, the whole grid runs row by row. With --json FILE, rows already in the file for the same settings,
commit and machine are not measured again.
"""

import argparse
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from .support import peer as _peer
from .support.common import (
    Crew,
    Failed,
    Memory,
    Row,
    accuracy,
    compile_kernels,
    cpu,
    descendants,
    end_on_sigterm,
    gaussian,
    is_daemon,
    read_rows,
    release_freed_memory,
    same,
    stamp,
    table,
    verdict,
    write_rows,
)
from .support.gloo import GLOO, measure_gloo
from .support.options import above_zero, at_least, chunk, new_run, output, rows_file
from .support.push import BARE, STREAMS

LOOPBACK = "127.0.0.1"
CLOSEST = {"float32": ["none"], "float16": ["float16"], "int8": ["uniform8", "blockwise"]}
"""Which of hivemind's codecs a codec is compared with; the closest that it has for those not named."""
MERGING = {"default": new_run("round"), "mean": {}, "robust": {"robust": True, "allowance": 1}}
"""The manifest's ``[round]`` fields for each choice of ``--merging``."""
COLUMNS = [
    ("system", "system", "s"), ("codec", "codec", "s"), ("peers", "peers", "d"), ("millions", "M params", ".0f"),
    ("seconds", "s", ".2f"), ("commit_seconds", "to commit", ".2f"), ("decode_seconds", "decode", ".2f"),
    ("apply_seconds", "apply", ".2f"),
    ("mb_per_s", "MB/s", ".0f"), ("bytes_ratio", "bytes/ideal", ".4f"), ("memory_mb", "extra MB", ".0f"),
    ("memory_ratio", "of encoded", ".2f"), ("apply_memory_mb", "in apply", ".0f"), ("error", "rel. error", ".2e"),
    ("identical", "identical", ""), ("times_libp2p", "x libp2p", ".2f"), ("times_mean", "x mean", ".2f"),
    ("speedup", "faster", ".2f"),
    ("speedup_least", "least", ".2f"), ("speedup_most", "most", ".2f"),
    ("speedup_chunks", "to chunks", ".2f"), ("turns", "turns", "s"),
    ("memory_share", "memory", ".2f"), ("cpu", "CPU s", ".2f"), ("loop_cpu", "of it loop", ".2f"),
    ("daemon_cpu", "p2pd", ".2f"), ("load", "load", ".1f"),
]  # fmt: skip


def need(system: str, peers: int, params: int) -> float:
    """GiB that a measurement takes, roughly."""
    each = 0.35 + (4 * 4 + 4 if system == "atoll" else 4 * 5.5) * params / 2**30
    return peers * each


def available() -> float:
    """GiB of memory that can be had now."""
    for line in Path("/proc/meminfo").read_text().splitlines():
        if line.startswith("MemAvailable:"):
            return int(line.split()[1]) / 2**20
    return 0.0


# atoll


class Atoll:
    """Peers of this project's, for any number of rounds. Leaving the context ends them."""

    def __init__(self, peers: int, params: int, codec: str, options: argparse.Namespace) -> None:
        self._peers = peers
        setup = {
            "peers": peers,
            "params": params,
            "codec": codec,
            "chunk": options.chunk,
            "hosts": [LOOPBACK] * peers,
            "profile": options.profile,
            "round": MERGING[options.merging],
        }
        self._crew = Crew(_peer.main, peers, setup)
        self.alone: dict[str, list[float]] = {BARE: [], STREAMS: []}
        """Seconds of as many bytes alone."""
        self.rounds: list[Row] = []
        self.means: list[Row] = []
        """The rounds with the plain mean, one before each of the others unless those take it too."""
        self._has_means = bool(MERGING[options.merging])
        self.memory: list[int] = []

    def __enter__(self) -> Atoll:
        self._crew.__enter__()
        try:
            self.contribution, self.averages, self.chunk = self._crew.ask("meet", self._crew.greetings())[0]
        except BaseException as error:
            self._crew.__exit__(type(error), error, None)
            raise
        self.ideal = (self._peers - 1) * (self.contribution + self.averages)
        self._trees = [[pid] for pid in self._crew.pids]
        self._before = Memory(self._trees)
        return self

    def __exit__(self, *error: object) -> None:
        self._crew.__exit__(*error)

    def push(self) -> None:
        """As many bytes alone, over bare streams and over ours."""
        self._crew.ask("let_go")
        for over, seconds in self.alone.items():
            spans = self._crew.ask("push", round(self.ideal / self._peers / (self._peers - 1) / 2), over)
            seconds.append(max(end for _, end in spans) - min(begin for begin, _ in spans))

    def round(self) -> float:
        """One round, after one with the plain mean for comparison; its seconds."""
        if self._has_means:
            self.means.append(self._round(is_mean=True))
        self.rounds.append(self._round(is_mean=False))
        return float(self.rounds[-1]["seconds"])

    def _round(self, *, is_mean: bool) -> Row:
        self._crew.ask("let_go")
        with Memory(self._trees, self._before) as watch:
            answers = self._crew.ask("round", len(self.rounds) + len(self.means) + 1, None, False, is_mean)
            if not is_mean:
                self.memory.append(max(watch.extra))
        began = min(answer["began"] for answer in answers)
        row = {
            "seconds": max(answer["whole"] for answer in answers) - began,
            "commit_seconds": max(answer["committed"] for answer in answers) - began,
            "sent": sum(self._crew.ask("sent")),
            "cpu": sum(answer["cpu"] for answer in answers),
            "daemon_cpu": sum(answer["daemon_cpu"] for answer in answers),
            "loop_cpu": sum(answer["loop_cpu"] for answer in answers),
            "identical": len({answer["commit"] for answer in answers}) == 1,
        }
        spans = self._crew.ask("decode")
        self._crew.ask("reset")
        return row | {"decode_seconds": max(end for _, end in spans) - min(begin for begin, _ in spans)}

    def judge(self) -> list[Row]:
        """Apply the last round; the rows."""
        with Memory(self._trees) as watch:
            applied = self._crew.ask("apply")
            apply_memory = max(watch.extra)
        judged = accuracy(self._crew.ask("judge"))
        median = sorted(self.rounds, key=lambda r: r["seconds"])[(len(self.rounds) - 1) // 2]
        alone = {over: statistics.median_low(seconds) for over, seconds in self.alone.items()}
        most = max(self.memory)
        rows: list[Row] = [
            {
                "system": name,
                "seconds": alone[over],
                "all": self.alone[over],
                "mb_per_s": self.ideal / 1e6 / alone[over],
                "times_libp2p": alone[over] / alone[BARE],
            }
            for name, over in (("libp2p", BARE), ("streams", STREAMS))
        ]
        rows.append(
            {
                "system": "atoll",
                "seconds": median["seconds"],
                "commit_seconds": median["commit_seconds"],
                "all": [r["seconds"] for r in self.rounds],
                "contribution": self.contribution,
                "averages": self.averages,
                "decode_seconds": statistics.median_low(r["decode_seconds"] for r in self.rounds),
                "apply_seconds": max(answer["seconds"] for answer in applied),
                "mb_per_s": self.ideal / 1e6 / median["seconds"],
                "bytes_ratio": max(r["sent"] for r in self.rounds) / self.ideal,
                "memory_mb": most / 1e6,
                "memory_ratio": max(0, most - (64 << 20)) / self.contribution,
                "apply_memory_mb": apply_memory / 1e6,
                "all_memory": self.memory,
                "error": judged["error"],
                "identical": judged["identical"] if all(r["identical"] for r in self.rounds) else "NO",
                "times_libp2p": median["seconds"] / alone[BARE],
                "cpu": median["cpu"],
                "daemon_cpu": median["daemon_cpu"],
                "loop_cpu": median["loop_cpu"],
            }
        )
        if self.means:
            pairs = zip(self.rounds, self.means, strict=True)
            rows[-1]["times_mean"] = statistics.median(_whole(own) / _whole(mean) for own, mean in pairs)
            mean = sorted(self.means, key=lambda r: r["seconds"])[(len(self.means) - 1) // 2]
            rows.append(mean | {"system": "atoll mean", "identical": None, "all": [r["seconds"] for r in self.means]})
        return rows


def _whole(row: Row) -> float:
    """Return the seconds of a round including decoding."""
    return float(row["seconds"] + row["decode_seconds"])


# hivemind


def hivemind_peer(connection: Connection, index: int, peers: int, params: int, compression: str, folder: str) -> None:
    """A process with one DecentralizedAverager; answers orders like :class:`BenchPeer`. folder: for its
    sockets, which hivemind leaves behind."""
    import multiprocessing as mp
    import warnings

    warnings.filterwarnings("ignore", "torch.quantize_per_tensor")  # by which hivemind quantizes
    os.environ["HIVEMIND_LOGLEVEL"] = "ERROR"
    import torch

    from .support.whole_hivemind import hivemind

    compression_of = hivemind.compression

    codec = {
        "none": compression_of.NoCompression,
        "float16": compression_of.Float16Compression,
        "uniform8": compression_of.Uniform8BitQuantization,
        "blockwise": compression_of.BlockwiseQuantization,
    }[compression]()
    mp.set_start_method("fork", force=True)  # hivemind cannot be started in any other way
    span = mp.Array("d", 2)

    class Timed(hivemind.DecentralizedAverager):  # type: ignore[misc]
        async def _aggregate_with_group(self, *arguments: Any, **more: Any) -> Any:
            span[0] = time.monotonic()
            try:
                return await super()._aggregate_with_group(*arguments, **more)
            finally:
                span[1] = time.monotonic()

    hivemind.p2p.P2P._UNIX_SOCKET_PREFIX = f"/unix{folder}/"
    seed = connection.recv()
    dht = hivemind.DHT(initial_peers=seed or [], start=True, host_maddrs=[f"/ip4/{LOOPBACK}/tcp/0"])
    connection.send((True, [str(address) for address in dht.get_visible_maddrs()]))
    tensor = torch.empty(params)
    averager: Any = None
    try:
        while True:
            order = connection.recv()[0]
            answer: Any = None
            if order == "prepare":
                gaussian(index, 0, tensor.numpy())
                release_freed_memory()
                averager = Timed(
                    [tensor],
                    dht,
                    prefix="bench",
                    target_group_size=peers,
                    min_group_size=peers,
                    start=True,
                    compression=codec,
                    min_matchmaking_time=4.0,
                    request_timeout=3.0,
                    allreduce_timeout=240.0,
                    next_chunk_timeout=60.0,
                    sender_timeout=60.0,
                    reducer_timeout=120.0,
                    bandwidth=1e8,
                    min_vector_size=0,
                    allow_state_sharing=False,
                )
                answer = [*descendants(os.getpid())]
            elif order == "refill":
                with averager.get_tensors() as tensors:
                    gaussian(index, 0, tensors[0].numpy())
            elif order == "step":
                span[0] = span[1] = 0.0
                averager.step(timeout=300)
                answer = (span[0], span[1])
            elif order == "judge":
                with averager.get_tensors() as tensors:
                    answer = verdict(index, peers, tensors[0].numpy())
            connection.send((True, answer))
    finally:
        if averager is not None:
            averager.shutdown()
        dht.shutdown()


class Hivemind:
    """Peers with hivemind's averager, for any number of steps. Leaving the context ends them."""

    def __init__(self, peers: int, params: int, compression: str) -> None:
        self._peers = peers
        self._folder = tempfile.TemporaryDirectory(prefix="atoll-bench-")
        self._crew = Crew(hivemind_peer, peers, peers, params, compression, self._folder.name)
        self._system = f"hivemind {compression}"
        self.seconds: list[float] = []
        self.memory: list[int] = []
        self.used = 0.0

    def __enter__(self) -> Hivemind:
        self._crew.__enter__()
        try:
            first = self._crew.tell(0, None)
            for index in range(1, self._peers):
                self._crew.tell(index, first)
            self._trees = [[pid for pid in tree if not is_daemon(pid)] for tree in self._crew.ask("prepare")]
        except BaseException as error:
            self.__exit__(type(error), error, None)
            raise
        self._before = Memory(self._trees)
        return self

    def __exit__(self, *error: object) -> None:
        try:
            self._crew.__exit__(*error)
        finally:
            self._folder.cleanup()

    def step(self) -> float:
        """One all-reduce; its seconds. Raises :class:`Failed`."""
        if self.seconds:
            self._crew.ask("refill")
        with Memory(self._trees, self._before) as watch:
            before = sum(cpu(pid) for tree in self._trees for pid in tree)
            spans = self._crew.ask("step", patience=400)
            self.used = sum(cpu(pid) for tree in self._trees for pid in tree) - before
            self.memory.append(max(watch.extra))
        self.seconds.append(max(end for _, end in spans) - min(begin for begin, _ in spans))
        return self.seconds[-1]

    def judge(self) -> Row:
        return {
            "system": self._system,
            "seconds": statistics.median_low(self.seconds),
            "all": self.seconds,
            "memory_mb": max(self.memory) / 1e6,
            "cpu": self.used,
            **accuracy(self._crew.ask("judge")),
        }


# The table


def settings(peers: int, params: int, codec: str, options: argparse.Namespace) -> Row:
    """What makes rows of one cell of the grid."""
    from atoll.protocol.rules.tables.defaults import suggested_chunk

    chunk = options.chunk or suggested_chunk(params)
    cell = {"peers": peers, "params": params, "codec": codec, "chunk": chunk}
    return cell | {"merging": options.merging, "repeats": options.repeats}


def measure(peers: int, params: int, codec: str, options: argparse.Namespace, done: list[Row]) -> None:
    """Measure one cell of the grid and add its rows."""
    cell = settings(peers, params, codec, options)

    def found(system: str) -> Row | None:
        return next((row for row in done if same(row, cell | {"system": system})), None)

    def skip(system: str, reason: str) -> None:
        print(f"skipped: {system}, {peers} peers x {params / 1e6:.0f}M, {codec}: {reason}", flush=True)

    def room(*systems: str) -> bool:
        return sum(need(system, peers, params) for system in systems) <= min(available(), options.memory)

    def add(row: Row) -> None:
        done.append(cell | {"millions": params / 1e6} | row | stamp())
        write_rows(options.json, done)

    missing = []
    for compression in CLOSEST.get(codec, ["uniform8"]) if options.hivemind else ():
        if found(f"hivemind {compression}") is not None:
            continue
        if compression == "blockwise" and find_spec("bitsandbytes") is None:
            skip("hivemind blockwise", "needs bitsandbytes")
        else:
            missing.append(compression)
    if found("atoll") is None or (missing and room("atoll", "hivemind")):
        if not room("atoll"):
            most = min(available(), options.memory)
            skip("atoll", f"takes {need('atoll', peers, params):.0f} GiB, {most:.0f} may be used")
            return
        missing = _in_turns(peers, params, codec, options, missing, room, skip, add, found("atoll") is None)
    mine = found("atoll")
    assert mine is not None

    def add_compared(row: Row) -> None:
        add(
            row
            | {
                "turns": "no",
                "speedup": row["seconds"] / _whole(mine),
                "speedup_chunks": row["seconds"] / mine["seconds"],
            }
        )

    for compression in missing:
        if not room("hivemind"):
            skip(f"hivemind {compression}", f"takes {need('hivemind', peers, params):.0f} GiB")
            continue
        try:
            with Hivemind(peers, params, compression) as theirs:
                for _ in range(options.repeats):
                    theirs.step()
                row = theirs.judge()
        except Failed as error:
            skip(f"hivemind {compression}", str(error).strip().splitlines()[-1])
            continue
        add_compared(row | {"memory_share": mine["memory_mb"] / row["memory_mb"]})
    if options.gloo and found(GLOO) is None:
        try:
            add_compared(measure_gloo(peers, params, options.repeats))
        except Failed as error:
            skip(GLOO, str(error).strip().splitlines()[-1])


def _in_turns(
    peers: int,
    params: int,
    codec: str,
    options: argparse.Namespace,
    missing: list[str],
    room: Callable[..., bool],
    skip: Callable[[str, str], None],
    add: Callable[[Row], None],
    new: bool,
) -> list[str]:
    """atoll, and hivemind's averager with one codec after another beside it. new: whether atoll's own rows are wanted.
    Answers the codecs for which there was no room."""
    left, rows = [], []
    with Atoll(peers, params, codec, options) as ours:
        for compression in missing:
            if not room("hivemind"):  # atoll's peers have their memory already
                left.append(compression)
                continue
            first = len(ours.rounds)
            try:
                with Hivemind(peers, params, compression) as theirs:
                    for repeat in range(options.repeats):
                        ours.push()
                        # Neither is always the one that comes second.
                        for work in (ours.round, theirs.step)[:: -1 if repeat % 2 else 1]:
                            work()
                    row = theirs.judge()
            except Failed as error:
                skip(f"hivemind {compression}", str(error).strip().splitlines()[-1])
                continue
            beside = ours.rounds[first:]
            to_chunks = [their / own["seconds"] for their, own in zip(theirs.seconds, beside, strict=True)]
            ratios = [their / _whole(own) for their, own in zip(theirs.seconds, beside, strict=True)]
            rows.append(
                row
                | {
                    "turns": "yes",
                    "atoll_beside": [own["seconds"] for own in beside],
                    "ratios": ratios,
                    "speedup": statistics.median(ratios),
                    "speedup_least": min(ratios),
                    "speedup_most": max(ratios),
                    "speedup_chunks": statistics.median(to_chunks),
                    "memory_share": max(ours.memory[first:]) / 1e6 / row["memory_mb"],
                }
            )
        while len(ours.rounds) < options.repeats:
            ours.push()
            ours.round()
        for row in [*(ours.judge() if new else ()), *rows]:
            add(row)
    return left


def main() -> None:
    from atoll.protocol.codecs import CODECS

    # What is averaged here is a vector, without matrices in it.
    codecs = sorted((name for name in CODECS if name != "lowrank"), key=lambda name: name != "int8")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=at_least(2), nargs="+", default=[2, 4, 8], help="number of peers")
    parser.add_argument(
        "--params", type=at_least(1), nargs="+", default=[10_000_000, 100_000_000], help="model sizes in parameters"
    )
    parser.add_argument("--codec", nargs="+", default=codecs, choices=codecs, help="codec for contributions")
    parser.add_argument(
        "--merging",
        default="default",
        choices=MERGING,
        help="default is as in a new run; robust is only round.robust",
    )
    parser.add_argument("--chunk", type=chunk, default=0, help="elements per chunk (default: as in a new manifest)")
    parser.add_argument(
        "--repeats", type=at_least(1), default=3, help="repetitions; reports the median time and the peak memory"
    )
    parser.add_argument("--memory", type=above_zero, default=24.0, help="memory limit in GiB (default: %(default)s)")
    parser.add_argument("--no-hivemind", dest="hivemind", action="store_false", help="skip hivemind's averager")
    parser.add_argument("--no-gloo", dest="gloo", action="store_false", help="skip gloo's all_reduce")
    parser.add_argument(
        "--profile", type=output, help="write one peer's profile (cProfile) of the last round to this file"
    )
    parser.add_argument(
        "--json", type=rows_file, help="JSON file for the results; rows it has for this commit are skipped"
    )
    options = parser.parse_args()
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    end_on_sigterm()
    compile_kernels()

    rows = read_rows(options.json)
    shown: list[Row] = []
    for params in options.params:
        for peers in options.peers:
            for codec in options.codec:
                measure(peers, params, codec, options, rows)
                shown += [row for row in rows if same(row, settings(peers, params, codec, options))]
    print(table(shown, COLUMNS))


if __name__ == "__main__":
    main()
