"""The events of a node, and a reader that follows a growing event log.

Every line has ``t``, ``event`` and ``peer`` (see :mod:`atoll.protocol.base.event_log`).

Rounds and outer steps: ``outer_step`` is how far the run is, 0 before the first and at its end what ``start`` calls
``rounds``. ``round`` is the number of an attempt, from 1 on; a void one and one that only hands out samples
(``averaged`` false) take no outer step, so it runs ahead.

The events:

``looking``     run, at (multiaddresses of the run's address); the first event of a start
``unreached``   reasons ({peer: what was tried and what came of it}): no peer of the run answers yet; again when that
                changes, and without any once one answers
``start``       run, name, version, pid, addresses, device, rounds (outer steps of the run)
``trainer``     pid, device, name, threads, precision, micro_batch, encode: a trainer child is ready
``download``    file, done, total (bytes; 0 if unknown): progress of a model file that comes from the Hub or from a peer
``verifying``   done, total: bytes of the node's own data files that have been read and hashed
``reading``     bytes: a trainer child reads that much text first, which may take minutes
``ended``       reason, hung (whether it was ended for its silence; then silent, limit: seconds), lost_steps,
                lost_tokens, lost_units: a trainer child has ended, and another is being started; what was trained and
                went with it, and the samples of that and of the step that was cut off
``state``       state: starting | joining | training | averaging | waiting | finished | leaving;
                reason: why it waits, or trains in vain for now, or (starting) what its trainer waits for
``progress``    state, round, outer_step, steps, tokens, contributed, loss, tokens_per_s (0 while it waits), step_time
                (seconds), leased (sample units), bytes_sent, bytes_received,
                peers, skipped, trained, held, waited; about every second. steps and tokens since the last contribution;
                contributed: tokens averaged since the process began; bytes: payload bytes of streams since then;
                skipped: inner steps since then that changed nothing, for their gradient was not finite, and have no
                tokens; the last three: seconds from when the trainer was ready to the end of the run, in inner steps,
                kept from them by rounds (frozen, at the limit of the overlap, to copy or move parameters; also to save
                what it has done, and to begin anew at another head), and without samples or a trainer
``seal``        round, fragment, roster, members, deadline, bound (seconds until a commit at most), coordinator; rank of
                the factors (codec lowrank); device_bytes: what a device that encodes has handed over; with overlap
                stopped: seconds for which training stood still to copy its parameters
``reassign``    round, parts ([peer, first chunk, count]): what a reducer that has died had to reduce goes to others
``void``        round, roster, reason
``commit``      round, fragment, outer_step, height, id, parent, votes, cursor (the next sample unit to lease),
                members (peer ids), contributors ({peer: share 0 … 1}), tokens and weight (along the chain), seconds
                (from the seal on), bytes_sent (by this peer, in this round), lone, took_part (false: made without this
                process, which has only caught up with it), averaged (false: of leases alone, outer_step stays),
                trained, held, waited (as in progress); with overlap stopped: seconds for which training has stood
                still since the seal, at the limit of the overlap and to move its parameters; with overwrite
                lost_tokens: of the steps made since the freeze; stale_tokens: dropped, for they had missed too many
                rounds
``digest``      round, outer_step, commit, digest: the state digest after that commit, hex
``resync``      round, outer_step, left (commit), left_round: the node has gone over to another chain, or to a head from
                which what is between is kept no more; lost_commits: those it had followed that are not in that chain
                (lost_more: as many at least),
                lost_averaged: its own tokens in them, lost_tokens: those that it had not brought yet; kept: whether
                these came along instead, with its samples
``resumed``     round, outer_step, height: the state on the disk that the node begins with
``restored``    inner steps saved before a restart were taken up
``transfer``    done, total: bytes of a download of state, about every second
``checkpoint``  round, outer_step, path: parameters were exported for people
``anchor``      number, commit, round, outer_step, height: the organiser's newest anchor; held: whether it is in this
                peer's chain (a bootstrap peer has none); again when that changes
``evaluation``  round, outer_step, tokens, bytes, val_loss (nats per token); an observer's
``ngrams``      val_loss of n-gram models of the same text, by name: an observer's, for comparison
``probe``       upload, download: bytes per second that the link alone was found to carry, stated: the two that the
                node states now, partners (peer ids) that it was measured with
``reachable``   reachable: whether others can open connections to this node, as those found who tried (answers: how
                many, seen: the IP addresses at which, ports: TCP); once it is known, and again when it changes
``refused``     from, reason, fault (hostile, slow, gone): a peer that was not listened to
``warning``     message
``exit``        code, reason

Unknown events and unknown fields are to be ignored by readers: newer nodes may write more.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from atoll.protocol.base.event_log import EVENT_FILE, EventLog

__all__ = [
    "EVENT_FILE",
    "Alone",
    "EventLog",
    "EventTail",
    "last_event",
    "last_events",
    "last_head_time",
    "lone_commits",
    "read_events",
]

Event = dict[str, Any]

REMEMBERED = 86400.0
"""Seconds after which others that are neither heard nor in a commit count as gone for good."""
_MAX_LINE = 1 << 20
_BLOCK = 1 << 16
_DECODER = msgspec.json.Decoder(dict[str, Any])


class EventTail:
    """Follows one event log: :meth:`poll` returns what was appended since the last call.

    The file may not exist yet, may be rotated (another inode) or truncated; half a line waits for its rest. Lines
    that are no JSON objects are counted in ``malformed`` and skipped.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.malformed = 0
        self._file: Any = None
        self._identity: tuple[int, int] | None = None
        self._rest = b""

    def poll(self) -> list[Event]:
        """New events, oldest first; empty when there are none. Never blocks on a regular file, never raises."""
        events: list[Event] = []
        try:
            stat = self.path.stat()
            identity: tuple[int, int] | None = (stat.st_dev, stat.st_ino)
            size = stat.st_size
        except OSError:
            identity, size = None, 0
        if self._file is not None and identity != self._identity:
            events += self._drain()  # the last lines of the file that was rotated away
            self.close()
        if identity is None:
            return events
        try:
            if self._file is None:
                self._file = open(self.path, "rb")  # noqa: SIM115 - stays open between polls
                self._identity = identity
            elif size < self._file.tell():
                self._file.seek(0)
                self._rest = b""
        except OSError:
            return events
        return events + self._drain()

    def _drain(self) -> list[Event]:
        try:
            data = self._rest + self._file.read()
        except OSError:
            return []
        *lines, self._rest = data.split(b"\n")
        if len(self._rest) > _MAX_LINE:
            self._rest = b""
            self.malformed += 1
        events: list[Event] = []
        for line in lines:
            if not line.strip():
                continue
            try:
                event = _DECODER.decode(line)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                self.malformed += 1
                continue
            if isinstance(event.get("event"), str):
                events.append(event)
            else:
                self.malformed += 1
        return events

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        self._file, self._identity, self._rest = None, None, b""


def read_events(path: Path) -> Iterator[Event]:
    """All events of a log, the rotated part first."""
    for part in (path.with_name(path.name + ".1"), path):
        tail = EventTail(part)
        try:
            yield from tail.poll()
        finally:
            tail.close()


def last_events(path: Path, kinds: Collection[str]) -> dict[str, Event]:
    """The newest event of each of these kinds, as far as the log has them, read from its end."""
    # With the comma, since "state" is a field's name in lines that come every second; ``peer`` follows in all lines.
    wanted = {kind: b'"%s",' % kind.encode() for kind in kinds}
    found: dict[str, Event] = {}
    for line in _lines_backwards(path, wanted.values()):
        try:
            event = _DECODER.decode(line)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            continue
        kind = event.get("event")
        if isinstance(kind, str) and wanted.pop(kind, None) is not None:
            found[kind] = event
            if not wanted:
                break
    return found


def last_event(path: Path, kinds: Collection[str]) -> Event:
    """The newest event of any of these kinds; empty where the log has none."""
    for line in _lines_backwards(path, [b'"%s",' % kind.encode() for kind in kinds]):
        with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            event = _DECODER.decode(line)
            if event.get("event") in kinds:
                return event
    return {}


def last_head_time(path: Path) -> float | None:
    """When (seconds since 1970) the log last tells of a commit, or of the digest of a state that is new to this node;
    None when it never does."""
    for line in _lines_backwards(path, (b'"commit"', b'"digest"')):
        try:
            event = _DECODER.decode(line)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            continue
        if event.get("restored"):
            continue  # each start tells what was on the disk, which says nothing about the run
        if event.get("event") in ("commit", "digest") and isinstance(event.get("t"), int | float):
            return float(event["t"])
    return None


class Alone(NamedTuple):
    """What a log says of the commits that its node's head ends in, since the node started."""

    commits: int
    """Those of one peer alone, in a row; 0 where the newest is of several."""
    since: float | None = None
    """When (seconds since 1970) there was last a commit of several peers; where there was none, since when others have
    been heard without a pause. None while nobody else is known to be in the run."""


def lone_commits(path: Path, now: float) -> Alone:
    """How many commits are of one peer alone, and whether others are in the run all the same."""
    commits, heard, listening = 0, None, True
    words = [b'"commit"', b'"start"', b'"progress"']
    if not (last_events(path, ["commit"]).get("commit") or {}).get("lone"):
        return Alone(0)
    for line in _lines_backwards(path, words):
        try:
            event = _DECODER.decode(line)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            continue
        at = event.get("t")
        if event.get("event") == "start" or not isinstance(at, int | float) or at < now - REMEMBERED:
            break
        if event.get("event") == "commit":
            if not event.get("lone"):
                return Alone(commits, float(at) if commits else None)
            commits += 1
        elif event.get("event") == "progress":
            listening = bool(event.get("peers"))
            heard = float(at) if listening else heard
            if not listening:
                words.pop()  # there is one a second, and none says more
    return Alone(commits, heard if commits else None)


def _lines_backwards(path: Path, words: Collection[bytes]) -> Iterator[bytes]:
    """The lines of a log with one of these words, the newest first, then those of its rotated part. Holds a block in
    memory, not the file.

    Whoever has no use for a word any more takes it out of ``words``: most blocks have none that matters, and to look
    is a hundred times cheaper than to decode.
    """
    for part in (path, path.with_name(path.name + ".1")):
        try:
            file = part.open("rb")
        except OSError:
            continue
        with file:
            at, rest = file.seek(0, os.SEEK_END), b""
            while at:
                length = min(at, _BLOCK)
                at -= length
                file.seek(at)
                block = file.read(length) + rest
                if any(word in block for word in words):
                    first, *lines = block.split(b"\n")
                    yield from (line for line in reversed(lines) if any(word in line for word in words))
                else:
                    first = block.partition(b"\n")[0]
                rest = first if len(first) <= _MAX_LINE else b""
            if any(word in rest for word in words):
                yield rest
