"""Logs a node's ``progress`` events, with its credit and the run's end, and notices when it is offline."""

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from atoll.node.reporting.event_lines import below_quorum
from atoll.node.reporting.offline import OfflineDetector
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.engine.peer import Peer
from atoll.protocol.libp2p.peers.peer_cache import PeerBook
from atoll.protocol.membership.names import NameBook
from atoll.protocol.rules.counting.padding import fill_of
from atoll.protocol.status.updates import PACE_STEPS
from atoll.protocol.watch.credits import read_tallies
from atoll.protocol.watch.outlook import Outlook
from atoll.protocol.wire.connection import is_circuit

from ..session import Session
from . import DutyContext

PROGRESS_EVERY = 1.0
"""Seconds between two ``progress`` events."""
IDLE = "waiting", "finished", "leaving"
"""The states in which the node does not train, and therefore reports a speed of zero."""
CREDITS_WITHIN = 5.0
"""Seconds after a commit within which the state folder's credits include it."""
RELAY_FULL = (
    "the run's relay is full, so other nodes behind NAT cannot reach this one; it keeps asking for a place. Forward a "
    "port (--listen 31337), or ask the organiser to add a server with `atoll host --join`"
)


async def run(context: DutyContext) -> None:
    await context.reporter.run(context.peers)


class Utilisation:
    """Reports how the trainer has spent its time. The totals freeze when the run finishes."""

    def __init__(self) -> None:
        self._final: dict[str, float] | None = None

    def of(self, peer: Peer) -> dict[str, float]:
        """Return the seconds ``trained``, ``held`` and ``waited``, or nothing for a peer without a trainer."""
        if self._final is not None and peer.finished:
            return self._final
        fields = peer.progress.fields
        now: dict[str, float] = {
            name: round(fields[name], 3) for name in ("trained", "held", "waited") if name in fields
        }
        self._final = now if peer.finished else None
        return now


class ProgressReporter:
    """Reports on the peers of one session. The events describe whichever peer is furthest behind."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.use = Utilisation()
        self._offline = OfflineDetector(partial(session.event, follows_page=session.follows_page))
        self._steps: deque[tuple[float, int]] = deque(maxlen=PACE_STEPS + 1)
        """When the recent outer steps were taken, and their numbers."""
        self._lacks_quorum = False
        self._was_relay_full = False
        self._credit: dict[str, float] = {}
        self._changed_at = session.transport.now()
        self.outlook: Outlook | None = None
        self.outlook_at = 0.0

    def on_event(self, event: str, fields: Mapping[str, Any]) -> None:
        """Take note of an event of the first peer."""
        now = self._session.transport.now()
        if event == "state":
            self._lacks_quorum = below_quorum(dict(fields))
        if event in ("commit", "resync"):
            self._changed_at = now
        if event == "resync" or self._lacks_quorum:
            self._steps.clear()
        # A node that catches up applies commits faster than they were made.
        elif event == "commit" and fields["averaged"] and (fields["took_part"] or self._steps):
            self._steps.append((now, fields["outer_step"]))

    async def run(self, peers: Sequence[Peer]) -> None:
        """Report until cancelled. This also saves the addresses and names of the other peers."""
        session, transport = self._session, self._session.transport
        book, names = PeerBook(session.folder), NameBook(session.folder)
        names.add({session.signer.peer_id: peers[0].config.name})
        while True:
            records = {name: one.record for peer in peers for name, one in peer.directory.known.items() if one.record}
            book.note({name: record.addresses for name, record in records.items() if record.reachable})
            names.note(records.values())
            self.log_progress(peers)
            if transport.is_relay_full and not self._was_relay_full:
                session.event("warning", message=RELAY_FULL)
            self._was_relay_full = transport.is_relay_full
            if not peers[0].finished:
                self._offline.note(
                    transport.now(),
                    transport.seed_status(),
                    list(filter(is_circuit, transport.addresses())),
                    company=max(peer.company for peer in peers),
                    lacks_quorum=self._lacks_quorum,
                )
            if peers[0].island is not None and transport.now() - self._changed_at < CREDITS_WITHIN:
                await self._read_credit()
            await asyncio.sleep(PROGRESS_EVERY)

    async def _read_credit(self) -> None:
        """Read the tokens of this node or its box as on the leaderboard, where a token counts once for each stage."""
        session = self._session
        tallies = (await run_in_thread(partial(read_tallies, session.folder))).values()
        box = session.manifest.box_of(session.signer.peer_id, session.transport.passes)
        own = sum(tally.counts.get(box, (0, 0))[0] for tally in tallies)
        record = None if session.audits is None else session.audits.records().get(box)
        if record is not None:
            own = record.credited(own)
        total = max((tally.tokens for tally in tallies), default=0) * session.manifest.whole.stages.count
        self._credit = {"credited": own, "share": round(own / max(total, own, 1), 6)}

    def _eta(self, peer: Peer) -> float | None:
        """Estimate the seconds until the run's last outer step, by the server's forecast or else the recent steps."""
        if peer.finished:
            return None
        outlook = self.outlook
        if outlook is not None and outlook.end is not None:
            is_stalled = self._lacks_quorum and outlook.resumes_at is None
            left = outlook.end - outlook.time - (peer.transport.now() - self.outlook_at)
            if left > 0 and not is_stalled:
                return round(left, 1)
        if len(self._steps) < 2:
            return None
        (began, first), (ended, last) = self._steps[0], self._steps[-1]
        seconds = (ended - began) / max(last - first, 1)
        return round((peer.manifest.outer_steps - last) * seconds - min(peer.transport.now() - ended, seconds), 1)

    def log_progress(self, peers: Sequence[Peer]) -> None:
        """Log one ``progress`` event."""
        session, peer = self._session, min(peers, key=lambda peer: peer.head.outer_step)
        progress, head = peer.progress, peer.head
        ratio = {name: value for name, value in progress.fields.items() if name == "tokens_per_sample"}
        if "fill" in peer.manifest.data:
            ratio["fill"] = fill_of(peer.manifest.data)
        replica = getattr(peer, "replica", None)  # A peer has none until it has loaded or downloaded a state.
        position = peer.manifest.start if replica is None else replica.position
        to_round = None if self._lacks_quorum else peer.seconds_to_round
        session.event(
            "progress",
            state=peer.state,
            round=head.round,
            outer_step=head.outer_step,
            steps=progress.steps,
            tokens=progress.tokens,
            contributed=peer.contributed,
            loss=progress.loss,
            tokens_per_s=0.0 if peer.state in IDLE else progress.fields.get("tokens_per_s", 0.0),
            step_time=progress.step_time,
            skipped=progress.fields.get("skipped", 0),
            leased=progress.leased,
            bytes_sent=session.transport.bytes_sent,
            bytes_received=session.transport.bytes_received,
            peers=peer.company,
            eta=self._eta(peer),
            round_eta=None if to_round is None else round(to_round, 1),
            **self._credit,
            **ratio,
            **self.use.of(peer),
            run_tokens=position.tokens,
            **peer.manifest.event_fields,
        )
