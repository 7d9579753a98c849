"""Finds out who has contributed to a run, for its model card."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from atoll.node.monitor.events import EVENT_FILE, read_events
from atoll.protocol.engine.peer import Peer


def names_of(peer: Peer) -> dict[str, str]:
    """Return the public names that ``peer`` knows, by peer id."""
    names: dict[str, str] = {key: known.record.name for key, known in peer.directory.known.items() if known.record}
    return names | {peer.signer.peer_id: peer.name}


def contributors_of(commit: Mapping[str, Any], names: Mapping[str, str]) -> dict[str, str]:
    """Return the names, by peer id, of the peers whose work is in the average of a ``commit`` event."""
    shares = commit.get("contributors")
    return {peer: names.get(peer, "") for peer, share in shares.items() if share} if isinstance(shares, dict) else {}


def logged_contributors(folders: Iterable[Path]) -> dict[str, str]:
    """Return the contributors in the event logs of these state folders."""
    names: dict[str, str] = {}
    found: dict[str, str] = {}
    for folder in folders:
        for event in read_events(folder / EVENT_FILE):
            if event.get("event") == "start":
                names[str(event.get("peer"))] = str(event.get("name") or "")
            elif event.get("event") == "commit":
                found |= contributors_of(event, {})
    return {peer: names.get(peer, "") for peer in found}
