"""``atoll status``: what the DHT says about a run, or what an event log says about a node of this machine."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from atoll.protocol.base.errors import NetworkError, PeerMisbehaved, StateError, why_unreadable
from atoll.protocol.base.event_log import missing
from atoll.protocol.base.printable import printable
from atoll.protocol.membership.clock_skew import ClockWatch
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.messages import GENESIS, Head, better
from atoll.protocol.wire.transport import PeerId

from .console import ALONE, BELOW_QUORUM, below_quorum, several, short
from .events import EVENT_FILE, Alone, last_event, last_events, last_head_time, lone_commits
from .join_diagnostics import Reasons, in_words, tell_reasons
from .solo_commits import AGAIN, LoneCommits

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table

    from atoll.protocol.libp2p.transport import HivemindTransport
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.wire.anchor import Anchor
    from atoll.protocol.wire.identity import Signer
    from atoll.protocol.wire.peer_records import Record

TRAINERS = ("joining", "training", "averaging", "waiting", "finished", "leaving", "starting")
"""States of peers that train; the others are bootstrap peers and observers."""

LIVE = ("training", "averaging", "waiting")
"""States of those that make up a quorum."""

BEGINS = "the run begins when they are; a node takes up to a minute to start"
"""What it means that a run without a commit is below its quorum."""

CROWDED = (
    "it takes too many outer steps, and may diverge; it needs fewer nodes, or a new run with a greater round.max_group"
)
"""What it means that more peers train than a run is made for."""

COLUMNS: Mapping[str, Literal["left", "right"]] = {
    "name": "left", "peer": "left", "state": "left", "outer step": "right", "head": "left", "step time": "right",
    "tokens since start": "right", "version": "left", "seen": "right",
}  # fmt: skip
NARROW = ("version", "tokens since start", "step time", "seen")
"""Columns that a narrow terminal does without, in this order."""

OVERDUE = 25.0
"""Seconds after which a peer that is alive has published its record anew."""
ASKED = 3
"""Peers besides those of the address who are asked for the manifest, one after another."""
PATIENCE = 10.0
"""Seconds for one peer to give what the status can do without: the manifest, and a log."""


@dataclass(frozen=True)
class Snapshot:
    """Who takes part in a run, by their own signed records, and the best head among them."""

    address: RunAddress
    records: tuple[Record, ...]
    refused: int
    """Records that were found and not believed."""
    anchor: Anchor | None = None
    """The organiser's newest anchor among them, checked."""
    sealed: bytes = b""
    """That anchor as it travels."""
    quorum: int | None = None
    """Peers that a round needs; None where nobody gave the manifest."""
    capacity: int | None = None
    """Peers that the run's outer steps are made for: ``round.max_group`` × ``outer.period``; None likewise."""
    admitted: frozenset[str] | None = None
    """Those of the peers that the manifest admits; None where nobody gave it."""
    over: bool = False
    """Whether all outer steps of the run have been taken."""
    lone: int | None = None
    """Commits of one peer alone, in a row up to the best head, as far back as a log reaches; None where that is not
    known."""

    def holds(self, record: Record) -> bool:
        """Whether a peer says that the anchor is behind its head."""
        return self.anchor is not None and record.anchored and record.anchor == self.sealed

    @property
    def best(self) -> Head:
        best = GENESIS
        for record in self.records:
            if better(record.head, best):
                best = record.head
        return best

    def live(self, now: float) -> int:
        """Peers that a round could be made of, by their own records."""
        return sum(
            record.state in LIVE and now - record.issued <= OVERDUE
            for record in self.records
            if self.admitted is None or record.peer in self.admitted
        )

    def below_quorum(self, now: float) -> bool | None:
        """Whether too few are there for a round; None where the quorum is not known."""
        return None if self.quorum is None else not self.over and self.live(now) < self.quorum

    def to_json(self, now: float) -> dict[str, Any]:
        best = self.best
        return {
            "run_id": self.address.run_id.hex(),
            "best": _head(best),
            "quorum": self.quorum,
            "capacity": self.capacity,
            "live": self.live(now),
            "below_quorum": self.below_quorum(now),
            "lone_commits": self.lone,
            "anchor": self.anchor and {"number": self.anchor.number, "head": _head(self.anchor.head)},
            "peers": [
                {
                    "peer": record.peer,
                    "name": record.name,
                    "state": record.state,
                    "head": _head(record.head),
                    "behind": best.height - record.head.height,
                    "anchored": self.holds(record),
                    "step_time": record.step_time,
                    "tokens": record.tokens,
                    "reachable": record.reachable,
                    "addresses": list(record.addresses),
                    "version": record.version,
                    "age": round(now - record.issued, 1),
                }
                for record in self.records
            ],
            "refused": self.refused,
        }


def _head(head: Head) -> dict[str, Any]:
    return {
        "id": head.id.hex(),
        "round": head.round,
        "outer_step": head.outer_step,
        "height": head.height,
        "weight": head.weight,
    }


class RunClient:
    """A client of the run's DHT, with an identity that lives as long as it does."""

    def __init__(self, address: RunAddress, transport: HivemindTransport, signer: Signer) -> None:
        self._address = address
        self._transport = transport
        self._signer = signer
        self._manifest: Manifest | None = None
        self._missing = ""
        """Why nobody gave the manifest."""
        self._not_before = float("-inf")
        self._told = False
        """Whether it was said that there is no manifest."""
        self._lone: LoneCommits | None = None
        self._clock = ClockWatch(
            transport, lonely=lambda: True, corrected=lambda: None, warn=_warn, admits=lambda _: True
        )
        self._asked = False
        """Whether anybody has told the time."""

    @property
    def transport(self) -> HivemindTransport:
        return self._transport

    def wall(self) -> float:
        """The time by which records are judged: others', where this machine's clock is wrong."""
        return self._transport.wall()

    async def manifest(self, timeout: float, records: Sequence[Record] = ()) -> Manifest:
        """The run's manifest, checked, from a peer of the address or the owner of one of these records. Raises
        :class:`NetworkError` when nobody gives it, and then again for a while without asking."""
        from atoll.protocol.sync.server import manifest_of

        if self._manifest is not None:
            return self._manifest
        if self._transport.now() < self._not_before:
            raise NetworkError(self._missing)
        others: list[PeerId] = []
        for record in records:
            if record.reachable and record.peer not in self._address.peer_ids and len(others) < ASKED:
                others.append(PeerId(record.peer))
                self._transport.learn(others[-1], list(record.addresses))
        try:
            manifest = await manifest_of(self._transport, self._address, timeout, others)
        except NetworkError as error:
            self._missing, self._not_before = str(error), self._transport.now() + AGAIN
            raise
        manifest.check_signature()
        self._manifest = manifest
        return manifest

    @classmethod
    async def open(cls, address: RunAddress, folder: Path, timeout: float, *, quiet: bool = False) -> RunClient:
        """Raises :class:`NetworkError` when no peer of the run answers in time. quiet: say nothing while waiting."""
        from atoll.protocol.libp2p.transport import HivemindTransport
        from atoll.protocol.wire.identity import load_or_create_identity
        from atoll.protocol.wire.peer_records import RecordGate

        signer = load_or_create_identity(folder / "identity.key")
        gate = RecordGate(address.run_id, signer)
        transport = await HivemindTransport.create(
            identity_path=folder / "identity.key",
            run_id=address.run_id,
            seeds=list(address.peers),
            validator=gate,
            client_mode=True,
        )
        looking = None if quiet else asyncio.create_task(tell_reasons(transport, _say))
        try:
            await transport.wait_joined(timeout)
        except BaseException:
            await transport.close()
            raise
        finally:
            if looking is not None:
                looking.cancel()
        return cls(address, transport, signer)

    async def read(self, timeout: float) -> Snapshot:
        """All believable records; waits up to ``timeout`` seconds for the first."""
        from atoll.protocol.wire.peer_records import BUCKETS, dht_key, open_record

        deadline = time.monotonic() + timeout
        while True:
            clock = self._clock.applied
            async with asyncio.TaskGroup() as group:
                group.create_task(self._ask_time())
                keys = [dht_key(self._address.run_id, bucket) for bucket in range(BUCKETS)]
                reading = [group.create_task(self._transport.dht.read(key)) for key in keys]
            if self._clock.applied != clock:
                continue  # some of what was found has been judged by the wrong time
            records: dict[str, Record] = {}
            refused = 0
            for bucket in reading:
                for peer, data in bucket.result().items():
                    try:
                        records[peer] = open_record(
                            data, self._signer, self._address.run_id, self._transport.wall(), peer
                        )
                    except PeerMisbehaved:
                        refused += 1
            if records or time.monotonic() > deadline:
                break
            await asyncio.sleep(0.5)
        if not records:
            raise NetworkError(
                f"no peer of run {self._address.run_id.hex()[:12]} answered within {timeout:.0f} s; "
                "check that the bootstrap peer is up and the address is current"
            )
        order = sorted(records.values(), key=lambda r: (r.state not in TRAINERS, -r.tokens, r.name, r.peer))
        return await self._with_rules(Snapshot(self._address, tuple(order), refused), min(timeout, PATIENCE))

    async def _ask_time(self) -> None:
        """A healthy run looks dead to whoever judges its records by a clock that is wrong by half a minute."""
        if not self._asked or self._clock.applied:  # which somebody may set meanwhile
            self._asked = await self._clock.measure()

    async def _with_rules(self, snapshot: Snapshot, timeout: float) -> Snapshot:
        """The same with what only the manifest and a log tell: the organiser's anchor, whether a quorum is there, and
        what the head is."""
        try:
            manifest = await self.manifest(timeout, snapshot.records)
        except NetworkError as error:
            if not self._told:
                _warn(f"the run's quorum is not known, and no anchor can be checked: {error}")
            self._told = True
            return snapshot
        self._lone = self._lone or LoneCommits(self._transport, manifest, self._signer)
        best = snapshot.best
        anchor, sealed = self._newest(snapshot.records, PeerId(manifest.owner))
        return replace(
            snapshot, anchor=anchor, sealed=sealed, quorum=manifest.round.quorum,
            capacity=manifest.round.max_group * manifest.outer.period,
            admitted=frozenset(record.peer for record in snapshot.records if manifest.admits(PeerId(record.peer))),
            over=best.outer_step >= manifest.outer_steps,
            lone=await self._lone.up_to(best, snapshot.records, timeout),
        )  # fmt: skip

    def _newest(self, records: Sequence[Record], owner: PeerId) -> tuple[Anchor | None, bytes]:
        """The newest anchor of the organiser that these peers tell of."""
        from atoll.protocol.wire.anchor import newer, open_anchor

        newest: tuple[Anchor | None, bytes] = None, b""
        for sealed in sorted({record.anchor for record in records if record.anchor}):
            try:
                anchor = open_anchor(sealed, self._signer, self._address.run_id, owner)
            except PeerMisbehaved:
                continue
            if newer(anchor, newest[0]):
                newest = anchor, sealed
        return newest

    async def close(self) -> None:
        await self._transport.close()


def _warn(message: str) -> None:
    print(f"atoll: warning: {printable(message)}", file=sys.stderr, flush=True)


def _say(reasons: Reasons) -> None:
    """On standard error: what the command has found out is all that belongs on the other."""
    if reasons:
        print(f"atoll: {printable(in_words(reasons))}", file=sys.stderr, flush=True)


async def show_status(text: str, folder: Path, *, as_json: bool, watch: bool, every: float, timeout: float) -> int:
    """The command with an address. folder: for an identity that lives as long as it does.

    Raises :class:`NetworkError` (exit code 4) when nobody answers. Once somebody has, that is something to watch.
    """
    address = RunAddress.parse(text)
    session = await RunClient.open(address, folder, timeout, quiet=as_json)
    try:
        snapshot, silent = await session.read(timeout), ""
        with _pictures(watch and not as_json) as show:
            while True:
                if not as_json:
                    show(_with(render(snapshot, session.wall()), silent))
                elif silent:
                    _warn(silent)
                else:
                    print(json.dumps(snapshot.to_json(session.wall())), flush=True)
                if not watch:
                    return 0
                await asyncio.sleep(every)
                try:
                    snapshot, silent = await session.read(timeout), ""
                except NetworkError as error:
                    silent = str(error)
    finally:
        await session.close()


@contextlib.contextmanager
def _pictures(watch: bool) -> Iterator[Callable[[RenderableType], None]]:
    """Shows what it is given; watch: on a terminal in the place of the one before."""
    from rich.console import Console

    console = Console(highlight=False, emoji=False)
    if not console.is_terminal:
        console.width = 1000  # nobody's window: do not cut columns off
    if not watch or not console.is_terminal:
        yield console.print
        return
    from rich.live import Live

    with Live(console=console, auto_refresh=False) as live:
        yield lambda picture: live.update(picture, refresh=True)


def _with(picture: RenderableType, silent: str) -> RenderableType:
    """What was seen last, and why there is nothing newer."""
    from rich.console import Group
    from rich.text import Text

    return Group(picture, Text(printable(silent), "yellow")) if silent else picture


def render(snapshot: Snapshot, now: float) -> RenderableType:
    """The peers as a table."""
    from rich.console import Group
    from rich.text import Text

    from .terminal import Columns

    best = snapshot.best
    table = Columns(lambda columns: _peers(snapshot, now, columns), tuple(COLUMNS), NARROW)
    heard = [record for record in snapshot.records if now - record.issued <= OVERDUE]
    nodes = sum(record.state in TRAINERS and record.state != "leaving" for record in heard)
    training = sum(record.state == "training" for record in heard)
    head = f"best head {best.id.hex()[:12]}, outer step {best.outer_step} (round {best.round})"
    if not best.height:
        head = "nothing committed yet"
    elif best.weight:  # commits of one peer alone weigh nothing
        head += f", {best.weight:,} tokens averaged together"
    anchor = snapshot.anchor
    if anchor is not None:
        held = sum(snapshot.holds(record) for record in snapshot.records)
        of = sum(record.head.height > 0 for record in snapshot.records)
        head += (
            f"\nanchor: commit {anchor.head.id.hex()[:12]}, outer step {anchor.head.outer_step} (round "
            f"{anchor.head.round}), in the chains of {held} of {of}"
        )
    title = Text(
        f"run {snapshot.address.run_id.hex()[:12]}: {several(nodes, 'node')}, {training} of them training now, {head}"
    )
    return Group(title, *(Text(line, "yellow") for line in shortcomings(snapshot, now)), table)


def _peers(snapshot: Snapshot, now: float, columns: Sequence[str]) -> Table:
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, header_style="dim")
    for name in columns:
        table.add_column(name, justify=COLUMNS[name], no_wrap=True)
    for record in snapshot.records:
        behind = snapshot.best.height - record.head.height
        row: tuple[RenderableType, ...] = (
            Text(record.name or "-"),
            short(record.peer),
            record.state,
            str(record.head.outer_step) if record.head.height or record.state in TRAINERS else "-",
            Text(record.head.id.hex()[:8] if record.head.height else "none", "" if not behind else "yellow"),
            f"{record.step_time * 1000:.0f} ms" if record.step_time else "-",
            f"{record.tokens:,}",
            Text(record.version),
            Text(f"{(age := max(0.0, now - record.issued)):.0f} s ago", "red" if age > OVERDUE else ""),
        )
        cells = dict(zip(COLUMNS, row, strict=True))
        table.add_row(*(cells[name] for name in columns))
    return table


def shortcomings(snapshot: Snapshot, now: float) -> list[str]:
    """That a run makes no rounds, has too many peers, or a head of one alone, and what it means; a line for each."""
    lines = []
    if snapshot.quorum is not None and snapshot.below_quorum(now):
        means = BELOW_QUORUM if snapshot.best.height else BEGINS
        lines.append(f"{missing(snapshot.live(now), snapshot.quorum)}: {means}")
    if snapshot.capacity is not None and not snapshot.over and snapshot.live(now) > snapshot.capacity:
        lines.append(f"{snapshot.live(now)} peers train in a run for {snapshot.capacity}: {CROWDED}")
    if snapshot.lone:
        lines.append(f"{in_a_row(snapshot.lone)} of one peer alone: {ALONE}")
    return lines


def in_a_row(commits: int) -> str:
    """So many commits up to the head, as the beginning of a sentence about them."""
    return "the last commit is" if commits == 1 else f"the last {commits} commits are"


# ---------------------------------------------------------------------- a node of this machine


def _log_of(state: Path) -> Path:
    """The event log in a state folder, there or not. Raises :class:`StateError` where it may not be read."""
    path = state / EVENT_FILE
    try:
        with path.open("rb"):
            pass
    except FileNotFoundError:
        pass
    except OSError as error:
        raise StateError(f"{why_unreadable(path, error)}; give the state folder of a node that you may read") from None
    return path


def _time_of(event: dict[str, Any]) -> float:
    return float(event.get("t") or 0)


def check_health(state: Path, max_age: float, *, as_json: bool) -> int:
    """0 when the node's event log shows a head newer than ``max_age`` seconds, else 1; also 1 when for longer than that
    it has committed alone though others are in the run. Once the run is over no head will come: then it counts that the
    node was alive as lately."""
    path, now = _log_of(state), time.time()
    newest = last_event(path, ["state", "progress"])
    over = newest.get("state") == "finished"
    # Who serves the state of a run that is over says so every second, and for days nothing else.
    latest = None if over else last_head_time(path)
    age = None if latest is None else max(0.0, now - latest)
    alone = Alone(0) if latest is None else lone_commits(path, now)
    apart = None if alone.since is None else max(0.0, now - alone.since)
    healthy = age is not None and age <= max_age and (apart is None or apart <= max_age)
    told = {} if over else last_event(path, ["state"])
    if over:
        alive = max(0.0, now - _time_of(newest))
        healthy = alive <= max_age
    lacking = below_quorum(told)
    if as_json:
        fields = {"healthy": healthy, "head_age": age, "max_age": max_age, "below_quorum": lacking, "finished": over}
        print(json.dumps({**fields, "lone_commits": alone.commits, "apart": apart}))
        return 0 if healthy else 1
    if over:
        text = f"the run is over, and the node was alive {alive:.0f} s ago"
    elif latest is None:
        text = f"{path} tells of no head yet" if path.exists() else f"there is no {path}"
    else:
        text = f"the head is {age:.0f} s old, {max_age:.0f} s are allowed"
    if alone.commits:
        text += f"; {in_a_row(alone.commits)} of one peer alone, "
        text += "and no other is known" if apart is None else f"for {apart:.0f} s, though others are in the run"
    if lacking:
        text += f"; {printable(str(told['reason']))}"
    print(f"{'healthy' if healthy else 'unhealthy'}: {text}")
    return 0 if healthy else 1


def show_local(state: Path, *, as_json: bool, watch: bool = False, every: float = 5.0) -> int:
    """What the event log of a node of this machine says last; watch: again and again."""
    from rich.text import Text

    path = _log_of(state)
    if not path.exists():
        raise StateError(f"there is no event log at {path}; expected the state folder of a node")
    kinds = ("looking", "unreached", "start", "state", "progress", "commit", "digest", "exit")
    with _pictures(watch and not as_json) as show:
        while True:
            latest = last_events(path, kinds)
            fields = {kind: latest.get(kind) for kind in kinds}
            if as_json:
                print(json.dumps(fields), flush=True)
            else:
                show(Text("\n".join(_local_lines(fields, time.time()))))
            if not watch:
                return 0
            time.sleep(every)


def _local_lines(fields: dict[str, dict[str, Any] | None], now: float) -> Sequence[str]:
    from .console import describe, describe_progress, describe_use, outer_step

    lines = []
    of = (fields.get("start") or {}).get("rounds")
    looked, started = (float((fields.get(kind) or {}).get("t") or 0) for kind in ("looking", "start"))
    for kind, event in fields.items():
        # Who has started has found the run; and an end before the last start was that of another process.
        since = {"looking": started, "unreached": max(looked, started), "exit": max(looked, started)}.get(kind, 0.0)
        if event is None or float(event.get("t") or now) < since:
            continue
        text = describe_progress(event, of) if kind == "progress" else describe(event, of)
        if kind == "progress" and (use := describe_use(event)):
            text = f"{text}; {use}"
        if kind == "digest":
            text = f"state digest {str(event.get('digest'))[:16]}… after {outer_step(event, of)}"
        lines.append(f"{max(0.0, now - float(event.get('t') or now)):6.0f} s ago  {printable(str(text))}")
    return lines
