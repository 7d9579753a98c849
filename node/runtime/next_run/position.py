"""Which run a following node belongs to, and its move to the next one. Both survive a restart."""

from pathlib import Path

from msgspec.structs import replace

from atoll.node.lookup import directions, resolver
from atoll.node.lookup.lineage import Lineage, read_lineage, write_lineage
from atoll.node.lookup.memory import PageMemory
from atoll.node.lookup.page import ShownRun, page_url
from atoll.node.models.cached_weights import remove_weights, user_folders, weights_of
from atoll.protocol.base.errors import AtollError, UsageError
from atoll.protocol.base.state_folder import default_state
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.address import RunAddress, is_page_url, read_address
from atoll.protocol.wire.private_link import split_link

from ..session import MANIFEST_FILE
from .run_files import hand_over


class Position:
    """A node's place among the runs of one page.

    Args:
        text: The page's URL, or the address of a run that this machine has found at a page, usually an invitation.
        state: The folder of ``--state``, which then serves every run.
        timeout: The seconds for which a first start waits for the page.

    Raises:
        AtollError: No page is known, a first start finds no run to join there, or the folder is unusable.
    """

    def __init__(self, text: str, state: Path | None, timeout: float) -> None:
        given = read_address(text)
        named = None if is_page_url(given) else RunAddress.parse(given)
        self.page = page_url(given) if named is None else _page_of(named, state)
        self.secret = split_link(given)[1] if named is None else directions.read(named, state).secret
        """That of the page's private link."""
        self._state = state
        self._memory = PageMemory(self.page, state)
        self.lineage_file = self._memory.file.with_suffix(".follow")

        stored = read_lineage(self.lineage_file)
        self.address = self._memory.read() or named or resolver.join(given, state, timeout)
        self.lineage = stored or Lineage((self.run,))
        if self.lineage.moving_to is not None:
            self._finish_move(RunAddress.parse(self.lineage.moving_to))
        elif self.lineage.runs[-1] != self.run:  # The volunteer has chosen another run, without --follow.
            self.lineage = self.lineage.switched_to(self.run)
        if named is not None:
            self._take_invitation(named)
        self._memory.write(self.address)
        self._keep(self.lineage)
        self.learn_owner()

    @property
    def run(self) -> str:
        return self.address.run_id.hex()

    @property
    def folder(self) -> Path:
        return self._state or default_state(self.run)

    @property
    def address_file(self) -> Path:
        """Holds :attr:`address`, whose invitation must stay out of the list of processes."""
        return self._memory.file

    @property
    def how_to_switch(self) -> str:
        """What the volunteer must do to join a run to which the node does not follow."""
        return resolver.how_to_switch(self._memory, self._state)

    def learn_owner(self) -> None:
        """Remember the owner, once the folder has the run's manifest."""
        if self.lineage.owner:
            return
        manifest = _manifest_in(self.folder, self.run)  # The id covers the owner.
        if manifest is not None:
            self._keep(replace(self.lineage, owner=manifest.owner))

    def remove_old_weights(self) -> None:
        """Clear the cache of earlier runs' weights, once the present run's manifest tells which of them it needs."""
        if not self.lineage.old_weights or _manifest_in(self.folder, self.run) is None:
            return
        manifests = filter(None, map(_manifest_in, {self.folder, *user_folders()}))
        needed = {name for manifest in manifests for name in weights_of(manifest, with_hub=True)}
        remaining = remove_weights(self.lineage.old_weights, needed)
        if remaining != self.lineage.old_weights:
            self._keep(replace(self.lineage, old_weights=remaining))

    def refresh(self, shown: ShownRun) -> None:
        """Take the servers and the invitation that the page shows for the present run."""
        address = resolver.completed(self.page, self.address, shown).address
        directions.remember(address, self._state, self.page, self.secret)
        if address.with_secret() != self.address.with_secret():
            self._memory.write(address)
            self.address = address

    def move(self, address: RunAddress) -> None:
        """Go on to a run that :meth:`Lineage.why_not_next` has accepted. No node may be using the folder."""
        runs = (*self.lineage.runs, address.run_id.hex())
        self._keep(replace(self.lineage, runs=runs, moving_to=address.with_secret()))
        self._finish_move(address)

    def _finish_move(self, address: RunAddress) -> None:
        left = self.lineage.runs[-2]
        self.address = address
        old_folder = self._state or default_state(left)
        manifest = _manifest_in(old_folder, left)
        if manifest is not None:  # It is about to go, and nothing else names the run's weights.
            old_weights = sorted({*self.lineage.old_weights, *weights_of(manifest)})
            self._keep(replace(self.lineage, old_weights=tuple(old_weights)))
        hand_over(old_folder, self.folder, left)
        directions.remember(address, self._state, self.page, self.secret)
        self._memory.write(address)
        self._keep(replace(self.lineage, moving_to=None))

    def _take_invitation(self, named: RunAddress) -> None:
        """A service goes on naming the invitation to its first run, which is of no use in a later one."""
        if named.run_id.hex() not in self.lineage.runs:
            raise UsageError(
                f"this node follows {self.page} in run {self.run[:12]}, and the address specifies run "
                f"{named.run_id.hex()[:12]}; give the URL, or choose another folder with --state"
            )
        if named.run_id == self.address.run_id and named.invitation is not None:
            self.address = RunAddress(named.run_id, self.address.peers, named.invitation)

    def _keep(self, lineage: Lineage) -> None:
        write_lineage(self.lineage_file, lineage)
        self.lineage = lineage


def _manifest_in(folder: Path, run: str | None = None) -> Manifest | None:
    """Return the manifest of a state folder, unless it has none, or that of another run than ``run``."""
    try:
        manifest = Manifest.load(folder / MANIFEST_FILE)
    except AtollError:
        return None
    return manifest if run in (None, manifest.run_id.hex()) else None


def _page_of(run: RunAddress, state: Path | None) -> str:
    page = directions.read(run, state).page
    if page is None:
        raise UsageError(
            "--follow waits at the run's page, so give its URL in place of the address. If the run needs an "
            "invitation, the node then notes the URL and exits, and the invitation works with --follow from then on"
        )
    return page_url(page)
