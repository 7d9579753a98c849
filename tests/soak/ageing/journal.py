"""What the event logs of the ageing run tell: its commits, its members, their digests and their warnings."""

import contextlib
import re
from collections import Counter, defaultdict

from atoll.node.reporting.events import EventTail
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.wire.cursor import Cursors

from ...recomputed_averages import read_commit
from .actors import LASTING, HostedRun

MAX_LAG = 300
"""The most commits by which a lasting peer may be behind at the end. A restarted observer needs a minute."""


class Journal:
    """Reads every peer's events once, and keeps only what the result needs."""

    def __init__(self, hosted: HostedRun) -> None:
        self._hosted = hosted
        self._tails = {}
        self._numbers = {}
        """The place of each commit in the first lasting node's log, by its phase and id. All phases start at one id."""
        self._digests = defaultdict(dict)
        """For each commit, the state digest of each peer."""
        self._warnings = Counter()
        self._examples = {}
        self._holders = None
        self.identities = set()
        self.phases = set()
        self.contributors = set()
        """The names of the peers whose work a commit has averaged."""

    @property
    def commits(self) -> int:
        return len(self._numbers)

    def read(self) -> None:
        folders = {"server": self._hosted.state, "observer": self._hosted.state / "observer"}
        nodes = [process for process in self._hosted.here.processes if process.name.startswith(("node", "visitor"))]
        ended = {node.name for node in nodes if node.code is not None}
        # A visitor's log is read once more after its end.
        folders |= {node.name: node.state for node in nodes if node.name not in ended or node.name in self._tails}
        for name, folder in folders.items():
            if name not in self._tails:
                self._tails[name] = EventTail(folder / EVENT_FILE)
            for event in self._tails[name].poll():
                self._note(name, event)
            if name in ended:
                self._tails.pop(name).close()

    def _note(self, name: str, event: dict) -> None:
        phase = event.get("phase") or 0
        if event["event"] == "commit":
            if event["contributors"].get(event["peer"]):
                self.contributors.add(name)
            if name == LASTING[0]:
                self._numbers.setdefault((phase, event["id"]), self.commits)
                self.identities.update(event["members"])
                self.phases.add(phase)
        elif event["event"] == "digest":
            self._digests[phase, event["commit"]][name] = event["digest"]
        elif event["event"] in ("warning", "error"):
            message = str(event.get("message"))
            kind = name.partition("-")[0], re.sub(r"visitor-\d+|\w*\d[\w.,]*", "#", message)
            self._warnings[kind] += 1
            self._examples.setdefault(kind, message)

    def _look_at_allotments(self) -> None:
        """Count the holders of allotments in the newest commit that a lasting node has logged."""
        with contextlib.suppress(OSError, ValueError):  # The node deletes old commits and the stores of old phases.
            files = (self._hosted.here.folder / LASTING[0]).glob("**/log/*.commit")
            commit, _ = read_commit(max(files, key=lambda file: file.stat().st_mtime))
            cursor = commit.body.cursor
            self._holders = len(cursor.after.allotments) if isinstance(cursor, Cursors) else 0

    def summary(self) -> dict:
        self._look_at_allotments()
        warnings = self._warnings.most_common()
        return {
            "holders_of_allotments": self._holders,
            "digests_compared": sum(len(digests) > 1 for digests in self._digests.values()),
            "warnings": [f"{count} from {kind[0]}: {self._examples[kind]}" for kind, count in warnings],
        }

    def violations(self) -> list[str]:
        unequal = [(commit, digests) for commit, digests in self._digests.items() if len(set(digests.values())) > 1]
        found = [f"the digests after commit {commit} differ: {digests}" for commit, digests in unequal[:10]]
        if not self._holders:
            found.append("the commits have no allotments")
        for name in ("server", "observer", *LASTING[1:]):
            if not self._has_followed(name):
                found.append(f"{name} has none of the last {MAX_LAG} commits of {LASTING[0]}")
        return found

    def _has_followed(self, name: str) -> bool:
        return any(name in self._digests.get(commit, ()) for commit in list(self._numbers)[-MAX_LAG:])
