"""What each recent member has leased beyond its counted work, and who has left (docs/spec/leases.md, Accounts).

Without a limit, a member could ask for the largest lease in every commit and train none of it. The run would then use
up its data several times too fast, and repeat samples. This is consensus in a run with ``round.reclaim``.
"""

from dataclasses import dataclass
from statistics import median_high

from atoll.protocol.rules.group_share import tag_of
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.cursor import ACCOUNT_TAG_BYTES, MAX_ACCOUNTS, Account
from atoll.protocol.wire.messages import TAG_BYTES, Body

from .work import contributors_of, work_of

LEASES_HELD = 4
"""The most sample units that a peer may hold, as a multiple of ``round.max_lease``. It collects them over several
commits. The multiple is above 1 because, with short rounds, a single lease would run out while a fault holds one up."""
ABSENCE = 32
"""A peer has left once it has missed this many commits in a row. One that only restarts keeps its allotment."""


@dataclass
class _Balance:
    held: int = 0
    absent: int = 0


class LeaseAccounts:
    """The accounts while a commit changes them. The constructor books the commit's work.

    Args:
        before: The accounts of the parent's cursor.
        body: The commit. Its leases and its cursor are not read.
        manifest: The chain's manifest.
    """

    def __init__(self, before: tuple[Account, ...], body: Body, manifest: Manifest) -> None:
        rules = manifest.round
        self._limit = LEASES_HELD * rules.max_lease
        self._tags = [tag_of(member.peer, ACCOUNT_TAG_BYTES) for member in body.roster.members]

        # Each commit forgives what a planned node uses meanwhile, so that lost leases can never stop a peer.
        forgiven = max(rules.first_lease // (2 * rules.fragments), 1)
        self._balances: dict[bytes, _Balance] = {}
        for account in before:
            held = max(account.held - forgiven, 0)
            absent = min(account.absent + 1, ABSENCE)
            self._balances[account.tag] = _Balance(held, absent)
        for tag, units in zip(self._tags, _units_trained(body, manifest), strict=True):
            balance = self._balances.setdefault(tag, _Balance())
            # The extra quarter lets a fast peer refill its reserve after a crash has cost it a large lease.
            balance.held = max(balance.held - units - units // 4, 0)
            balance.absent = 0

    def room(self, member: int) -> int:
        """Return how many units the member with this roster index may lease."""
        return max(self._limit - self._balances[self._tags[member]].held, 0)

    def add(self, member: int, units: int) -> None:
        """Book a lease."""
        self._balances[self._tags[member]].held += units

    def staying(self) -> set[bytes]:
        """Return the allotment tags of the peers that have not left."""
        return {tag[:TAG_BYTES] for tag, balance in self._balances.items() if balance.absent < ABSENCE}

    def accounts(self) -> tuple[Account, ...]:
        """Return the accounts after the commit, the most recent members first."""
        accounts = [
            Account(tag, balance.held, balance.absent)
            for tag, balance in self._balances.items()
            if balance.held or balance.absent < ABSENCE
        ]
        accounts.sort(key=lambda account: account.absent)
        return tuple(accounts[:MAX_ACCOUNTS])


def _units_trained(body: Body, manifest: Manifest) -> list[int]:
    """Return the sample units behind each member's work in a commit, or 0 if none of that work counts.

    A slow member has used all of its samples, although only a portion of its update has arrived. Nobody can check that,
    so it is believed only up to the median member's.
    """
    layout = manifest.layout
    fragment_size = layout.fragment(body.fragment).parameters
    median_tokens = median_high([member.weight for member in contributors_of(body)] or [0])
    units = []
    for work in work_of(body, manifest):
        believed = min(work.allowed, median_tokens) * fragment_size // layout.parameters
        tokens = max(work.counted, believed) if work.counted else 0
        units.append(tokens // manifest.tokens_per_unit)
    return units
