"""Stores the organiser's newest anchor on a bootstrap peer, and passes it on.

A bootstrap peer has no commit chain, so it cannot tell which chains contain the anchor. It publishes the anchor in
its own peer record, and sends it to peers whose records show an older anchor or none.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.anchor_gossip import Anchors
from atoll.protocol.wire.anchor import Anchor, newer, peek
from atoll.protocol.wire.connection import can_connect
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.peer_records import BUCKETS, Record, dht_key, open_record
from atoll.protocol.wire.transport import PeerId, Transport

ANCHOR_FILE = "anchor"
"""The file in the state folder that holds the signed anchor in its wire format."""
DELEGATED_FILE = "anchor.delegated"
"""The same for the newest anchor that the owner's delegate signed."""
PUBLISH_EVERY = 20.0
EXPIRES_IN = 60.0
"""Seconds for which a bootstrap peer's record is valid."""
LONELY = 45.0
"""Seconds without a valid record from another peer after which a bootstrap peer checks its clock."""


class AnchorKeeper:
    """Keeps the newest anchor in a file in the state folder, and exchanges it with peers."""

    def __init__(self, transport: Transport, signer: Signer, manifest: Manifest, folder: Path, log: EventLog) -> None:
        self._transport = transport
        self._signer = signer
        self._manifest = manifest
        self._path = folder / ANCHOR_FILE
        self._log = log
        self._believed = transport.now()
        """When a valid record of another peer was last read."""
        self.anchors = Anchors(
            transport,
            signer,
            manifest,
            adopted=self._adopted,
            refused=lambda peer, reason: log.write("refused", reason=reason, fault="hostile", **{"from": peer}),
        )
        self._restore(self._path, self.anchors.restore)
        self._restore(folder / DELEGATED_FILE, self.anchors.restore_delegated)
        self._is_saved = True

    @property
    def signed(self) -> bytes:
        """The signed anchor to publish in this peer's record."""
        return self.anchors.signed

    def _restore(self, path: Path, restore: Callable[[bytes], bool]) -> None:
        try:
            kept = path.read_bytes()
        except FileNotFoundError:
            return
        except OSError as error:
            self._log.write(
                "warning", message=f"the signature on the history in {path} cannot be read: {error.strerror}"
            )
            return
        if not restore(kept):
            self._log.write(
                "warning",
                message=f"{path} holds no signature of this run's organiser on its history; continuing without it",
            )

    def _adopted(self, anchor: Anchor, signed: bytes) -> None:
        head = anchor.head
        self._log.write(
            "anchor",
            number=anchor.number,
            commit=head.id.hex(),
            round=head.round,
            outer_step=head.outer_step,
            height=head.height,
            **self._manifest.event_fields,
        )
        try:
            self._save()
        except OSError as error:
            # This is not fatal, because the other peers store the anchor too.
            self._log.write("warning", message=f"the signature on the history could not be saved: {error.strerror}")

    def _save(self) -> None:
        self._is_saved = False
        if self.anchors.signed:
            replace_file(self._path, self.anchors.signed, durable=True)
        if self.anchors.delegated:
            replace_file(self._path.with_name(DELEGATED_FILE), self.anchors.delegated, durable=True)
        self._is_saved = True

    async def _try_to_save(self) -> bool:
        if not self._is_saved:
            with contextlib.suppress(OSError):  # The first failure has had a warning.
                self._save()
        return self._is_saved

    def lonely(self) -> bool:
        """Return whether no valid record was seen recently, either because the run is idle or this clock is wrong."""
        return self._transport.now() - self._believed > LONELY

    async def start(self) -> None:
        """Start accepting and serving anchors."""
        await self.anchors.start(self._try_to_save)

    async def turn(self) -> dict[PeerId, Record]:
        """Read and return the peers' records, adopt any newer anchor, and send the newest to peers that lack it."""
        records = await self._records()
        for peer, record in records.items():
            self.anchors.learn(record.anchor, peer)
        if self.anchors.newest is not None:
            await self.anchors.spread([peer for peer, record in records.items() if self._lacks(record)])
        return records

    def _lacks(self, record: Record) -> bool:
        if not can_connect(record):
            return False
        try:
            return not record.anchor or newer(self.anchors.newest, peek(record.anchor))  # type: ignore[arg-type]
        except PeerMisbehaved:
            return False

    async def _records(self) -> dict[PeerId, Record]:
        run_id, own = self._manifest.run_id, self._transport.peer_id
        found: dict[PeerId, Record] = {}
        for bucket in range(BUCKETS):
            for peer, data in (await self._transport.dht.read(dht_key(run_id, bucket))).items():
                if peer == own or not self._manifest.admits(peer, self._transport.passes):
                    continue
                try:
                    found[peer] = open_record(data, self._signer, run_id, self._transport.wall(), peer)
                except PeerMisbehaved:
                    continue  # The nodes report invalid records.
                self._believed = self._transport.now()
                self._transport.learn(peer, list(found[peer].addresses))
        return found
