"""Writes commits into a state folder, as a server that followed them would have."""

import math
import time
from collections import Counter
from pathlib import Path

import msgspec

from atoll.bootstrap.monitor.history import History
from atoll.protocol.archive.history import BUDGET, HISTORY_FOLDER, STORE_FOLDER, ArchiveStore
from atoll.protocol.archive.quota import RunQuota
from atoll.protocol.archive.restore_points import Segment
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.disk import FolderDisk
from atoll.protocol.codecs import get_codec
from atoll.protocol.membership.names import NameBook
from atoll.protocol.rules.counting.budget import has_passed
from atoll.protocol.rules.counting.work import credited
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.status.updates import CommitRow
from atoll.protocol.watch.credits import CREDITS_FILE, Place, Tally
from atoll.protocol.wire.messages import Body, Commit, hash_of

ROUND_SECONDS = 90.0
"""The time between two commits, with which 30,000 take a month."""
ROWS_AT_ONCE = 500


def _fail(message: str) -> None:
    raise SystemExit(f"the history cannot be written: {message}")


class ServerFolder:
    """The archive, the credits, the names and the monitor's history of a run that will have ``commits`` commits."""

    def __init__(self, path: Path, manifest: Manifest, commits: int) -> None:
        self._path = path
        self._manifest = manifest
        self._began = time.time() - ROUND_SECONDS * commits
        store_disk = FolderDisk(path / STORE_FOLDER)
        history_disk = FolderDisk(path / HISTORY_FOLDER)
        for disk in (store_disk, history_disk):
            disk.hurry(math.inf)  # This skips fsync.
        quota = RunQuota(BUDGET)
        self._store = ArchiveStore(store_disk, history_disk, manifest, BUDGET, _fail, quota)
        quota.histories[manifest.run_id] = self._store.history
        quota.line = [Segment(manifest, None)]
        codec = get_codec(manifest.codec.format)
        self.replica = Replica(manifest, manifest.layout, codec, self._store.history.initial(), manifest.start)
        self._monitor = History.open(path, manifest.run_id.hex(), _fail)
        self._rows: list[CommitRow] = []
        self._tokens = Counter[str]()
        self._rounds = Counter[str]()

    def add(self, commit: Commit, chunks: list[bytes]) -> None:
        """Apply and store the next commit."""
        replica = self.replica
        replica.apply(commit.body, hash_of(commit.body), chunks)
        self._store.append(commit, chunks)
        if has_passed(commit.body, self._manifest.state.checkpoint_every, self._manifest):
            self._store.save_checkpoint(replica.position, replica.state)
            self._store.tidy(replica.position.head)
        row = self._row(commit.body)
        self._tokens.update(row.members)
        self._rounds.update(peer for peer, tokens in row.members.items() if tokens)
        self._rows.append(row)
        if len(self._rows) == ROWS_AT_ONCE:
            self._store_rows()

    def _row(self, body: Body) -> CommitRow:
        peers = [member.peer for member in body.roster.members]
        return CommitRow(
            height=body.height,
            id=hash_of(body).hex(),
            parent=body.parent.hex(),
            round=body.round,
            outer_step=body.outer_step,
            tokens=body.tokens,
            weight=body.weight,
            time=self._began + ROUND_SECONDS * body.height,
            seconds=1.0,
            members=dict(zip(peers, credited(body, self._manifest), strict=True)),
            clipped=dict.fromkeys(peers, 0.0),
        )

    def _store_rows(self) -> None:
        if self._rows:
            self._monitor.add_chain(self._rows)
        for row in self._rows:
            loss = 2 + 3 / math.sqrt(row.height)
            self._monitor.set_loss(False, row.outer_step, loss)
            self._monitor.set_loss(True, row.outer_step, loss + 0.1)
        self._rows = []

    def flush(self) -> None:
        """Bring all files up to date, so that the folder can be copied."""
        self._store_rows()
        names = {peer: f"volunteer-{number}" for number, peer in enumerate(self._tokens)}
        self._monitor.name_contributors(names.items())
        self._monitor.flush()
        NameBook(self._path).add(names)
        position = self.replica.position
        head = position.head
        counts = {peer: (tokens, self._rounds[peer]) for peer, tokens in self._tokens.most_common() if tokens}
        tally = Tally(Place.of(self._manifest.run_id, head), head.outer_step, position.tokens, counts)
        (self._path / CREDITS_FILE).write_bytes(msgspec.json.encode({0: tally}))

    def close(self) -> None:
        self._monitor.close()
        self._store.close()
        self._store.history.disk.close()
