"""Compares a round's duration on bandwidth-limited links with the ideal transfer time: ``python -m bench.link``.

Each peer runs the real Round, Reducer and Replica over libp2p, in its own network namespace. Links have the same
bandwidth in both directions, and all pairs of peers have the same round-trip time. The table gives the median of the
rounds that follow one warm-up round.

- ``ideal``: the bytes on the busiest link divided by its nominal bandwidth, ignoring TCP, IP and Ethernet headers
  (about 5 %). With equal partitions and links, that is (n-1)/n of the encoded contribution and of the encoded average.
- ``of ideal``: the time from the final roster until every peer has all chunks, minus two round trips, over ``ideal``.
- ``TCP``, ``libp2p``, ``streams``: the same ratio for only transferring as many bytes, measured between the rounds.
  They use one TCP connection per pair, raw p2p daemon streams, and atoll's streams, which limit the bytes in flight.
- ``on the wire``: the bytes that the links carried, including headers, over the same base as ``bytes/ideal``.
- ``link busy``: the share of the round's time that those bytes occupy the busiest uplink.

A second table shows when the uplinks were not saturated, in percent of the ideal time: at the start (congestion control
ramps up, first chunks), in the middle, and at the end (other peers still send, last averages). It also shows the CPU
load, because this machine emulates all links and encrypts their traffic.

``--unequal 100 20 20`` gives each peer its own bandwidth and runs the rounds three times: with equal partitions, with
partitions sized by nominal bandwidth, and with partitions sized by the peers' own measurements. For those, the peers
run one round with equal partitions, probe in turn, and refine their estimates during the timed rounds.

Requires root and an otherwise idle machine, because user processes add the latency.
"""

import argparse
import os
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from .support import peer as _peer
from .support.common import Crew, Row, compile_kernels, end_on_sigterm, read_rows, same, stamp, table, write_rows
from .support.meter import Meter, idle
from .support.network import Network, Unavailable, round_trip
from .support.options import above_zero, at_least, chunk, rows_file
from .support.push import BARE, STREAMS

MILLIONS = {20.0: 10, 100.0: 40, 500.0: 100}
COLUMNS = [
    ("links", "Mbit/s", "s"), ("rtt_ms", "round trip ms", ".0f"), ("measured_ms", "measured", ".1f"),
    ("congestion", "control", "s"), ("parts", "parts", "s"), ("millions", "M params", ".0f"), ("codec", "codec", "s"),
    ("ideal", "ideal s", ".2f"), ("seconds", "s", ".2f"), ("slowest", "slowest", ".2f"),
    ("commit_seconds", "to commit", ".2f"), ("ratio", "of ideal", ".3f"), ("tcp_ratio", "TCP", ".3f"),
    ("libp2p_ratio", "libp2p", ".3f"), ("streams_ratio", "streams", ".3f"),
    ("bytes_ratio", "bytes/ideal", ".4f"), ("wire_ratio", "on the wire", ".3f"), ("busy", "link busy", ".3f"),
    ("cpu", "CPU s", ".1f"), ("load", "load", ".1f"),
]  # fmt: skip
WAYS = {"TCP": "tcp_idle", "libp2p": "libp2p_idle", "streams": "streams_idle", "a round": "idle"}
WHEN = "at first", "between", "at last"


def name_of(links: Sequence[float]) -> str:
    """The links of a row: one number where they are equal."""
    return f"{len(links)} x {links[0]:g}" if len(set(links)) == 1 else "/".join(f"{mbit:g}" for mbit in links)


def settings(links: list[float], rtt: float, options: argparse.Namespace) -> Row:
    """What makes rows of one measurement; rtt in seconds."""
    from atoll.protocol.rules.tables.defaults import suggested_chunk

    params = options.params or int(MILLIONS.get(min(links), 10) * 1e6)
    return {
        "links": name_of(links),
        "rtt_ms": 1000 * rtt,
        "peers": len(links),
        "params": params,
        "codec": options.codec,
        "chunk": options.chunk or suggested_chunk(params),
        "congestion": options.congestion,
        "repeats": options.repeats,
    }


def measure(links: list[float], rtt: float, options: argparse.Namespace) -> list[Row]:
    peers = len(links)
    params = settings(links, rtt, options)["params"]
    equal = len(set(links)) == 1
    capacity = [mbit * 1e6 / 8 for mbit in links]
    with Network(links, rtt, options.congestion) as network:
        setup: dict[str, Any] = {
            "peers": peers,
            "params": params,
            "codec": options.codec,
            "chunk": options.chunk,
            "hosts": network.addresses,
            "namespaces": network.names,
        }
        with Crew(_peer.main, peers, setup) as crew:
            book = crew.greetings()
            measured = round_trip(network, 0, book[-1][1][0])
            contribution, averages, _ = crew.ask("meet", book)[0]
            size = (peers - 1) * (contribution + averages) // peers
            ports = crew.ask("listen")
            alone: dict[str, list[float]] = {"tcp": [], "libp2p": [], "streams": []}
            empty: dict[str, list[tuple[float, ...]]] = {way: [] for way in alone}
            pids = [pid for _, _, pid in book]
            rounds: dict[str, list[Row]] = {"equal": []} if equal else {"equal": [], "by rate": [], "as measured": []}
            number = 0
            for repeat in range(options.repeats + 1):
                if equal:
                    one = round(size / (peers - 1) / 2)
                    for way, order in (
                        ("tcp", ("push_tcp", one, ports)),
                        ("libp2p", ("push", one, BARE)),
                        ("streams", ("push", one, STREAMS)),
                    ):
                        with Meter(pids) as meter:
                            spans = crew.ask(*order)
                        begin, end = min(begin for begin, _ in spans), max(end for _, end in spans)
                        alone[way].append(end - begin)
                        empty[way].append((*idle(meter.samples, begin, end, capacity), meter.cores))
                for parts, done in rounds.items():
                    number += 1
                    crew.ask("let_go")
                    own = parts == "as measured"
                    rates = [(rate, rate) for rate in capacity] if parts == "by rate" else None
                    if own and repeat:
                        rates = crew.ask("stated")
                    before = network.sent()
                    with Meter(pids) as meter:
                        answers = crew.ask("round", number, rates, own)
                    sent = sum(crew.ask("sent"))
                    wire = [after - at for after, at in zip(network.sent(), before, strict=True)]
                    if repeat:
                        one_round = _row(answers, links, (contribution, averages), sent, wire)
                        began, whole = one_round.pop("span")
                        lost = (*idle(meter.samples, began, whole, capacity), meter.cores)
                        done.append(one_round | {"stated": rates, "idle": lost})
                    elif own:
                        for index in range(peers):
                            crew.tell(index, ("probe",))
    rows = []
    for parts, done in rounds.items():
        median = sorted(done, key=lambda row: row["seconds"])[(len(done) - 1) // 2]
        row: dict[str, Any] = (
            settings(links, rtt, options)
            | median
            | {
                "measured_ms": 1000 * measured,
                "parts": parts,
                "millions": params / 1e6,
                "contribution": contribution,
                "averages": averages,
                "all": [one["seconds"] for one in done],
                "slowest": max(one["seconds"] for one in done),
                "ratio": (median["seconds"] - 2 * rtt) / median["ideal"],
            }
        )
        for way, seconds in alone.items():
            if seconds:
                middle = statistics.median_low(seconds[1:])
                row[f"{way}_all"] = seconds
                row[f"{way}_ratio"] = (middle - 2 * rtt) / row["ideal"]
                row[f"{way}_idle"] = empty[way][seconds.index(middle, 1)]
        rows.append(row | stamp())
    return rows


def _row(
    answers: list[dict[str, Any]], links: list[float], encoded: tuple[int, int], sent: int, wire: list[int]
) -> Row:
    """encoded: bytes of the fragment as a contribution and as averages."""
    began = min(answer["began"] for answer in answers)
    parts = dict(answers[0]["parts"])
    total, others = sum(parts.values()), len(links) - 1
    contribution, averages = encoded
    ideal_bytes = others * (contribution + averages)

    def least(share: float) -> float:
        """Bytes that a peer with this share of the parts sends or receives, whichever is more: the rest of one
        contribution, and its averages to all others; theirs, and the rest of the averages."""
        up = (1 - share) * contribution + others * share * averages
        return max(up, others * share * contribution + (1 - share) * averages)

    ideal = max(least(parts.get(index, 0) / total) / (mbit * 1e6 / 8) for index, mbit in enumerate(links))
    seconds = max(answer["whole"] for answer in answers) - began
    return {
        "span": (began, began + seconds),
        "ideal": ideal,
        "seconds": seconds,
        "wire_ratio": sum(wire) / ideal_bytes,
        "busy": max(8 * carried / (1e6 * mbit * seconds) for carried, mbit in zip(wire, links, strict=True)),
        "commit_seconds": max(answer["committed"] for answer in answers) - began,
        "bytes_ratio": sent / ideal_bytes,
        "cpu": sum(answer["cpu"] + answer["daemon_cpu"] for answer in answers),
    }


def _default() -> str:
    """TCP's congestion control on this machine."""
    try:
        return Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
    except OSError:
        return ""


def main() -> int:
    from atoll.protocol.codecs import CODECS

    # What is averaged here is a vector, without matrices in it.
    codecs = [name for name in CODECS if name != "lowrank"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--mbit", type=above_zero, nargs="*", default=[20, 100, 500], help="link bandwidths in Mbit/s, one row each"
    )
    parser.add_argument(
        "--unequal", type=above_zero, nargs="+", help="one bandwidth per peer in Mbit/s; adds three rows"
    )
    parser.add_argument(
        "--rtt", type=at_least(0, float), nargs="+", default=[20, 100], help="round-trip time in milliseconds"
    )
    parser.add_argument("--peers", type=at_least(2), default=4, help="number of peers")
    parser.add_argument(
        "--params", type=at_least(0), default=0, help="model size (default: 10M, 40M, 100M at 20, 100, 500 Mbit/s)"
    )
    parser.add_argument("--codec", default="int8", choices=codecs, help="codec for contributions")
    parser.add_argument("--chunk", type=chunk, default=0, help="elements per chunk (default: as in a new manifest)")
    parser.add_argument("--congestion", default=_default(), help="TCP congestion control (default: %(default)s)")
    parser.add_argument(
        "--repeats", type=at_least(1), default=3, help="timed rounds after the warm-up; the median is reported"
    )
    parser.add_argument(
        "--json", type=rows_file, help="JSON file for the results; rows it has for this commit are skipped"
    )
    options = parser.parse_args()
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    end_on_sigterm()
    compile_kernels()

    rows = read_rows(options.json)
    wanted = [[mbit] * options.peers for mbit in options.mbit] + ([options.unequal] if options.unequal else [])
    pairs = [(links, rtt) for links in wanted for rtt in options.rtt]
    shown: list[Row] = []
    for links, rtt in pairs:
        wanted_row = settings(links, rtt / 1000, options)
        if found := [row for row in rows if same(row, wanted_row)]:
            shown += found
            continue
        try:
            found = measure(links, rtt / 1000, options)
        except Unavailable as error:
            print(f"links cannot be shaped on this machine: {error}", file=sys.stderr)
            return 7
        rows += found
        shown += found
        write_rows(options.json, rows)
    print(table(shown, COLUMNS))
    print("\nwhere links were not full, in % of the ideal time:")
    print(
        table(
            [
                {"links": row["links"], "rtt_ms": row["rtt_ms"], "parts": row["parts"], "way": way}
                | {when: 100 * seconds / row["ideal"] for when, seconds in zip(WHEN, row[key][:3], strict=True)}
                | {"cores": 100 * row[key][3]}
                for row in shown
                for way, key in WAYS.items()
                if key in row
            ],
            [
                ("links", "Mbit/s", "s"),
                ("rtt_ms", "round trip ms", ".0f"),
                ("parts", "parts", "s"),
                ("way", "bytes", "s"),
                *((when, when, ".1f") for when in WHEN),
                ("cores", "cores busy, %", ".0f"),
            ],
        )
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
