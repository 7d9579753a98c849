"""Follows the members' objections to narrow rosters, so that a coordinator knows when they have ended.

A member objects until it has been ready for :data:`.waits.OBJECTION` on its base.
See docs/spec/protocol.md, Objections.
"""

from __future__ import annotations

from collections.abc import Collection

from atoll.protocol.base import waits
from atoll.protocol.engine.context import Context
from atoll.protocol.wire.control_messages import Report
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transport import PeerId


class ObjectionTimer:
    """Times how long ago the last of the peers was first seen to be ready on this base."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._base: Head | None = None
        self._ready: set[PeerId] = set()
        self._since = 0.0

    def note(self, peer: PeerId, report: Report) -> None:
        """Take a report at our head. The wait starts anew if a further peer has become ready."""
        if self._base != self._context.head:
            self.restart()
        if report.ready and peer not in self._ready:
            self._ready.add(peer)
            self._since = self._context.transport.now()

    def note_abort(self, members: Collection[str]) -> None:
        """Time the peers outside an aborted round anew, because they do not count the time that it took."""
        self._ready.intersection_update(members)

    def restart(self) -> None:
        self._base = self._context.head
        self._ready.clear()
        self._since = self._context.transport.now()

    def has_expired(self, live: dict[PeerId, Report]) -> bool:
        """Return whether every ready one of the ``live`` peers accepts any roster by now."""
        for peer, report in live.items():
            self.note(peer, report)
        return self._context.agenda.reached(self._since + waits.AFTER_OBJECTION(self._context.silence))
