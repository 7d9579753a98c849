"""Implements ``atoll run``: proposes the next phase of a live run, signs it, and watches the nodes follow."""

import asyncio
import contextlib
import contextvars
import math
import platform
import re
import sys
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence, Set
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from atoll.node.data.corpus import has_other_library, library_pins
from atoll.node.lookup.audit_state import fetch_book
from atoll.node.lookup.run_client import RunClient
from atoll.node.lookup.snapshot import OVERDUE, TRAINERS
from atoll.node.models.config import HFModelConfig, read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.node.models.module_config import is_module
from atoll.node.runtime.checks.peer_files import fetch_configuration
from atoll.organiser.drafts.data_checks import epoch_limit, step_tokens
from atoll.organiser.drafts.draft_to_manifest import NAMED_DATA
from atoll.organiser.drafts.protection import weak_quorum
from atoll.organiser.drafts.scaling import crowding, is_pretraining
from atoll.organiser.drafts.summaries import Notes
from atoll.organiser.drafts.teaching import new_prompt_warnings
from atoll.organiser.drafts.unused_settings import unused_settings
from atoll.organiser.owners_identity import link_identity, reads_as_owner
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.audit.keeper import dismiss_removed
from atoll.protocol.base.errors import AtollError, NetworkError, UsageError
from atoll.protocol.base.printable import is_printable, repair_text
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.base.units import human_bytes, several
from atoll.protocol.chains.census import read_records
from atoll.protocol.membership.names import fetch_names
from atoll.protocol.phases.base_choice import BaseFinder, peers_to_ask, rewind_command
from atoll.protocol.phases.gossip import fetch_phases
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.phases.pause_finder import PauseFinder
from atoll.protocol.phases.unconfirmed import interrupted_by, unconfirmed_pause
from atoll.protocol.rules.library import is_other_python
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase, PhaseState
from atoll.protocol.status.phase_rows import settings_of
from atoll.protocol.sync import locations
from atoll.protocol.wire.address import RunAddress, peer_of
from atoll.protocol.wire.cursor import leased_at
from atoll.protocol.wire.identity import Signer, load_identity
from atoll.protocol.wire.messages import NO_DIGEST
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transition import MAX_MESSAGE, Announcement, Base, Kind, grant_of, sign_transition
from atoll.protocol.wire.transport import PeerId

from .changes import Change, revise, with_same_budget
from .data_handover import check_sharing, hand_over
from .epoch_size import epoch_tokens, within_epochs
from .fine_tuning_phase import KEPT_WARNING, Length, examples_after_text, fine_tune
from .following import has_new_outline, with_recipe
from .proposal import Message, NothingLeft, Proposal, Upload, Verdict, Withdrawal
from .upgrade import Upgrade, Upgrader, await_archive, check_upgraded, has_same_index

POLL_EVERY = 1.0
YOUNG = 600
"""Seconds after its transition for which it is no surprise that a phase has no commit."""
QUORUM_KEYS = frozenset({"round.quorum", "access.peers", "access.banned"})
"""The settings whose change can leave a run without a quorum."""
Say = Callable[[str], None]
_Chains = Iterable[Iterable[Record]]


@contextlib.asynccontextmanager
async def open_steering(
    text: str, key: Path, folder: Path, timeout: float, *, quiet: bool = False, pinned: Sequence[Path] = ()
) -> AsyncIterator[Steering]:
    """Connect to the run at the address ``text`` as its owner. ``folder`` is for temporary files.

    ``pinned`` are folders that may hold the run's pinned files, which only an upgrade needs.

    Raises:
        UsageError: The key is not the owner's.
        StateError: The key file is unusable.
        NetworkError: No peer answers.
    """
    address, owner = RunAddress.parse(text), load_identity(key)
    async with contextlib.AsyncExitStack() as stack:

        async def connect(identity_folder: Path) -> tuple[RunClient, PhaseLog]:
            client = await RunClient.open(address, identity_folder, timeout, quiet=quiet, owner=owner)
            stack.push_async_callback(client.close)
            check_owner(await client.manifest(timeout), owner, key)
            return client, await client.phases(timeout)

        client, log = await connect(folder)
        if _needs_owners_id(log.newest, address):
            await stack.aclose()
            client, log = await connect(link_identity(folder / "owner", key))
        yield Steering(client, address, owner, log, folder, timeout, pinned)


async def _read_in_thread[Result](read: Callable[..., Result], *arguments: Any) -> Result:
    """Call a function that reads new data. That can take hours, and the connection has to stay alive."""
    return await run_in_thread(partial(contextvars.copy_context().run, read, *arguments))


def _needs_owners_id(phase: Phase, address: RunAddress) -> bool:
    """Return whether to connect as the owner. After a server's pause, only the commits give a state."""
    is_paused_with_list = phase.manifest.access.admit == "list" and unconfirmed_pause(phase) is not None
    return is_paused_with_list or reads_as_owner(phase.manifest, address)


def check_owner(manifest: Manifest, owner: Signer, key: Path) -> None:
    """Raise :class:`UsageError` unless ``owner`` can steer the run."""
    if owner.peer_id != manifest.owner:
        raise UsageError(
            f"{key} is the key of {owner.peer_id}, and the run {manifest.name} belongs to {manifest.owner}; only its "
            "organiser can steer it"
        )


class Steering:
    """The owner's connection to a run. Only :meth:`carry_out` signs a change; the other methods propose one.

    They raise :class:`UsageError` or :class:`ManifestError` for what cannot be done, and :class:`NetworkError` if no
    peer has the state to continue from. Of those with settings, only :meth:`upgrade`, :meth:`extend` and
    :meth:`resume` accept an outdated run. The others raise :class:`VersionError`.
    """

    def __init__(
        self,
        client: RunClient,
        address: RunAddress,
        owner: Signer,
        log: PhaseLog,
        folder: Path,
        timeout: float,
        pinned: Sequence[Path] = (),
    ) -> None:
        self.client, self._transport = client, client.transport
        self._address, self._owner, self._log = address, owner, log
        self.folder = folder
        self.timeout = timeout
        self._records: list[list[Record]] = []
        """The records of the peers that are present in each chain of the newest phase."""
        self._finder = BaseFinder(self._transport, log.newest, self.bootstrap(), [], client.signer)
        self._distrusted: Collection[str] = ()
        """The peers that are about to be banned. They have no say in where the run continues."""
        self._disbelieved: Collection[str] = ()
        self.is_server = False
        """Whether the server itself proposes a change. It believes its archive, and the members check the state."""
        self.hears_removed = False
        """Whether the members that the auditor has removed have a say in where the run continues."""
        self._books: dict[bytes, AuditBook | None] = {}
        """The auditor's records, by the id of the phase in which they were fetched."""
        self._upgrader = Upgrader(self._transport, folder / "outdated", pinned)
        self._upgrades: dict[bytes, Upgrade] = {}
        """By the id of the outdated phase. Making one can take hours."""

    @property
    def phase(self) -> Phase:
        """The newest phase."""
        return self._log.newest

    async def audit_book(self) -> AuditBook | None:
        """Return the auditor's records, or None if no server answers."""
        phase = self._log.newest
        if phase.id not in self._books:
            self._books[phase.id] = await fetch_book(self.client, phase, self.bootstrap())
        return self._books[phase.id]

    def disbelieve(self, servers: Collection[str]) -> None:
        """Give these servers no say in where the run continues, because they may be stolen."""
        self._disbelieved = self._distrusted = frozenset(servers)

    @property
    def records(self) -> list[Record]:
        """The records of the peers that :meth:`look` has found."""
        return [record for records in self._records for record in records]

    def holders(self, base: Base) -> list[PeerId]:
        """Return the peers that have offered a result of :meth:`bases`."""
        return self._finder.holders(base)

    def bootstrap(self, added: Iterable[str] | None = None) -> list[PeerId]:
        """Return the bootstrap peers of the address, and those of the newest phase or else ``added``."""
        found = [peer for peer in self._address.peer_ids if peer not in self._log.newest.servers.removed]
        for text in added or self._log.newest.bootstrap:
            found.append(peer_of(text))
            self._transport.learn(found[-1], [text.rpartition("/p2p/")[0]])
        return list(dict.fromkeys(found))

    def _is_trusted(self, peer: str) -> bool:
        if peer in self._distrusted or peer in self._transport.admission.dismissed:
            return False
        return self._log.first.box_of(peer, self._transport.passes) not in self._distrusted

    def _others(self) -> list[PeerId]:
        usable = ([record for record in records if record.addresses] for records in self._records)
        ranked = (sorted(records, key=lambda record: (not record.reachable, -record.tokens)) for records in usable)
        return [PeerId(record.peer) for records in ranked for record in records[: peers_to_ask(self._log.newest)]]

    async def _present(self, phase: Phase) -> list[list[Record]]:
        def is_present(record: Record) -> bool:
            return record.state != "leaving" and phase.manifest.admits(record.peer, self._transport.passes)

        reading = (read_records(self._transport, self.client.signer, chain) for chain in phase.chain_ids)
        return [list(filter(is_present, records)) for records, _ in await asyncio.gather(*reading)]

    @property
    def _ignores_removed(self) -> bool:
        return self._log.newest.manifest.removes_failed and not self.hears_removed

    async def look(self) -> Phase:
        """Find the peers of the newest phase, and return that phase."""
        phase = self._log.newest
        if phase.error is not None:
            raise phase.error
        book = await self.audit_book() if self._ignores_removed else None
        dismiss_removed(self._transport, book or AuditBook(), phase)
        now = self._transport.wall()
        self._records = [
            [record for record in records if now - record.issued <= OVERDUE and self._is_trusted(record.peer)]
            for records in await self._present(phase)
        ]
        # Nodes that are still entering a phase have no record in it yet.
        contacts = [peer for peer in self._transport.contacts() if self._is_trusted(peer)]
        others = self._others() or contacts[: peers_to_ask(phase)]
        servers = [peer for peer in self.bootstrap() if peer not in self._disbelieved]
        pause = unconfirmed_pause(phase)
        if pause is None:
            self._finder = BaseFinder(
                self._transport,
                phase,
                servers,
                others,
                self.client.signer,
                believes_archives=self.is_server,
                on_download=_tell_download,
            )
        else:
            self._finder = PauseFinder(self._transport, self.client.signer, pause, self.bootstrap(), others)
        return phase

    def pausing_expires(self, pause: Phase) -> int:
        """Return the Unix time at which the delegation ends under which a server has signed a pause."""
        given = grant_of(self._log.shared()[pause.id])
        assert given is not None
        return given.delegation.expires

    def state_warnings(self) -> list[str]:
        """Return whose word the last result of :meth:`bases` rests on, or why it may lack some of the run's work."""
        warnings = [self._finder.warning] if self._finder.warning else []
        if self._ignores_removed and self._books.get(self._log.newest.id) is None:
            warnings.append("no server has told whom the auditor has removed, so such nodes may vouch for this state")
        return warnings

    # --- proposals

    async def upgrade(self, copy: Sequence[Path] = (), to: int | None = None) -> Proposal | Verdict:
        """Propose to continue an outdated run under today's rules.

        Args:
            copy: Where the data is, if not where it was signed.
            to: The outer step to rewind to, for a run whose newest state is lost.

        Raises:
            DataError: The data has to be pinned again, and a file is missing.
        """
        phase = await self.look()
        if not phase.needs_upgrade:
            if to is not None:
                raise UsageError(f"the run is up to date already; to rewind it, use `atoll run rewind --to {to}`")
            if await self._is_left_by_python(phase.manifest):
                return await self.move_to_library()
            return Verdict(phase, [f"{phase.first.name} is up to date already"], {})
        status, change = phase.state, Change()
        # Reading the data can take hours, so the errors about the state come first.
        if to is not None:
            await self.bases(to)
        else:
            try:
                await self.check_unfinished()
            except NothingLeft:
                if not copy:  # Only this command takes a copy, so a finished run may need it before its extension.
                    raise
                # Peers refuse a phase with nothing to train, so the run gets one round and is stopped.
                status, change = "stopped", change.with_words(f"budget.rounds={phase.manifest.budget.rounds + 1}")
            await self._await_archive_early()
        self._upgrader.copy = copy
        settings = await self._upgraded(change)
        if values := change.values(settings):
            settings = revise(settings, values)
        if await self._is_left_by_python(settings):
            settings = await _with_this_library(settings)
        proposal = await self._propose("set" if to is None else "rewind", status, change, to, settings)
        proposal.fields["action"] = "upgrade"
        return proposal

    async def move_to_library(self) -> Proposal:
        """Propose to go on with the standard library of this Python, and to change nothing else."""
        phase = await self.look()
        return await self._propose("set", phase.state, Change(), settings=await _with_this_library(phase.manifest))

    def can_train(self) -> bool:
        """Return whether a quorum of the nodes that :meth:`look` has found trains on the run's data."""
        if self.phase.state != "running" or self.phase.needs_upgrade:
            return False
        readers = [record for record in self._records[0] if record.state != "finished"]  # Only stage 0 reads the data.
        return len(self._nodes([readers])) >= self.phase.manifest.round.quorum

    async def _is_left_by_python(self, settings: Manifest) -> bool:
        """Return whether the run should move to this Python's library unasked, because that has replaced its own.

        The organiser's laptop may well have another Python than the nodes, which a run that trains must not lose.
        """
        data = DataConfig.from_table(settings.data)
        if data.python is None or _release(data.python) >= _release(platform.python_version()) or self.can_train():
            return False
        return await run_in_thread(partial(has_other_library, data))

    async def check_unfinished(self) -> list[Base]:
        """Raise :class:`NothingLeft` if an outdated run has finished, or return its states, perhaps without digests."""
        bases, reached = await self.bases(None, needs_digests=False)
        if (reached or 0) >= self.phase.manifest.outer_steps:
            raise NothingLeft(
                "the run has finished, and needs no upgrade to be exported or verified; to train on, use "
                "`atoll run extend --rounds N`, which upgrades it too"
            )
        return bases

    async def current(self, change: Change) -> Manifest:
        """Return the settings to which a change applies: the newest ones, under today's rules."""
        phase = self._log.newest
        if not phase.needs_upgrade:
            return phase.manifest
        if phase.id in self._upgrades:
            return self._upgrades[phase.id].settings
        await self.look()
        await self._await_archive_early()
        return await self._upgraded(change)

    async def _upgraded(self, change: Change) -> Manifest:
        """Make and keep the upgrade of the newest phase, which may read all the data."""
        phase = self._log.newest
        made = await self._upgrader.upgrade(phase.manifest, change.values(phase.manifest), self.bootstrap())
        settings = self._with_aliases(made.settings).model_copy(update={"owner": phase.manifest.owner})
        self._upgrades[phase.id] = Upgrade(settings, made.has_same_samples)
        return settings

    async def _await_archive_early(self) -> None:
        """Wait for the archive before the data is read, so that a failure costs no hours of reading."""
        if self.phase.state != "running":
            return
        bases, _ = await self.bases(None, needs_digests=False)
        if bases[0].digest != NO_DIGEST:  # Otherwise they are the archive's own last commits.
            await self._await_archive(bases, partial(print, file=sys.stderr))

    async def _await_archive(self, bases: Sequence[Base], say: Say) -> None:
        size = 8 * sum(chain.state.parameters for chain in self.phase.manifest.chains)  # Weights and momentum.
        await await_archive(self._finder, bases, size, self._transport, self.timeout, say)

    async def set(self, change: Change) -> Proposal | Upload:
        """Propose new settings. Naming only the current data hands it to the bootstrap peers again."""
        phase = await self.look()
        check_upgraded(phase)
        settings = await self.revised(change)
        if change.data and not change.peers and settings_of(settings) == settings_of(phase.manifest):
            return Upload(
                phase, settings, await check_sharing(self._transport, self._owner, settings, self.bootstrap())
            )
        proposal = await self._propose("set", phase.state, change, settings=settings)
        if not proposal.changes() and "inner.schedule_done" not in proposal.given:
            raise UsageError("the run has these settings already, so there is nothing to change")
        return proposal

    async def extend(
        self, change: Change, *, rounds: int | None = None, tokens: int | None = None, epochs: float | None = None
    ) -> Proposal:
        """Propose to add ``rounds``, or the rounds that hold ``tokens``. A stopped run continues.

        ``epochs`` says that ``tokens`` stands for so many passes over the data.
        """
        phase = await self.look()
        if "budget.rounds" in change.values(phase.manifest):
            raise UsageError("extend sets budget.rounds itself; to give the total, use `atoll run set`")
        each, basis = 0.0, ""
        length = None
        if rounds is None:
            assert tokens is not None
            length = Length(tokens=tokens) if epochs is None else Length(epochs=epochs)
            settings = {key: value for key, value in change.values(phase.manifest).items() if key[:5] != "data."}
            each, basis = self._tokens_per_round(revise(await self.current(change), settings))
            rounds = math.ceil(tokens / each)
        change = change.with_words(f"budget.rounds={phase.manifest.budget.rounds + rounds}")
        status: PhaseState = "paused" if phase.state == "paused" else "running"
        proposal = await self._propose("extend", status, change, length=length)
        if tokens is not None and each and proposal.own_rounds is None:
            fill = proposal.fill
            proposal.notes.append(
                f"{tokens * fill:,.0f} tokens are {several(rounds, 'round')} of {each * fill:,.0f} tokens{basis}"
            )
        return proposal

    def _tokens_per_round(self, settings: Manifest) -> tuple[float, str]:
        rules = settings.round
        if settings.round_tokens:
            return settings.round_tokens, ""
        if rules.by == "time" or is_module(settings.model):
            raise UsageError("the manifest does not say how many tokens a round of this run has; give --rounds")
        nodes = min(max(len(self._nodes(self._records)) // settings.stages.count, rules.quorum), rules.max_group)
        each = nodes * rules.inner_steps * step_tokens(settings)
        return each, f", if {nodes} {'lanes' if settings.stage_manifests else 'nodes'} train"

    async def resume(self, change: Change) -> Proposal:
        phase = await self.look()
        if phase.state == "running":
            check_upgraded(phase)
            raise UsageError("the run is neither paused nor stopped; if it has finished, use `atoll run extend`")
        return await self._propose("resume", "running", change)

    async def rewind(self, outer_step: int, change: Change) -> Proposal:
        phase = await self.look()
        check_upgraded(phase, f"--rewind {outer_step}")
        return await self._propose("rewind", phase.state, change, outer_step)

    async def set_bans(self, banned: Sequence[str], to: int | None = None, pardoned: Sequence[str] = ()) -> Proposal:
        """Propose a new list of banned peers, and with ``to`` also to rewind to that outer step.

        Any ``pardoned`` replace the entries of ``audit.pardoned``.
        """
        self._distrusted = frozenset(banned)
        phase = await self.look()
        check_upgraded(phase)
        settings = phase.manifest.replace(access={"banned": list(banned)})
        if pardoned:
            settings = settings.replace(audit={"pardoned": list(pardoned)})
        try:
            proposal = await self._propose("set" if to is None else "rewind", phase.state, Change(), to, settings)
        except (NetworkError, UsageError) as error:
            if to is None and len(banned) > len(phase.manifest.access.banned):
                raise type(error)(f"{error}. To ban and rewind at once, add --rewind STEP") from None
            raise
        proposal.given = ["access.banned", "audit.pardoned"]
        return proposal

    async def restorable(self, outer_step: int) -> int:
        """Return the newest outer step up to this one to which the run can be rewound."""
        return await self._finder.restorable(outer_step)

    async def pause(self) -> Proposal:
        return await self._halt("pause", "paused")

    async def stop(self) -> Proposal:
        return await self._halt("stop", "stopped")

    async def _halt(self, kind: Kind, status: PhaseState) -> Proposal:
        phase = await self.look()
        if phase.state in (status, "stopped"):
            raise UsageError(f"the run is {phase.state} already; `atoll run resume` continues it")
        proposal = Proposal(phase, kind, status, *await self.bases(None))
        proposal.check(self._transport.wall())
        proposal.warnings += self.state_warnings()
        if kind == "stop":
            proposal.notes.append("the nodes exit, so afterwards only a server or an observer can serve the weights")
        return proposal

    async def announce(self, text: str, min_version: str) -> Message:
        text, min_version = " ".join(repair_text(text).split()), min_version.strip().removeprefix("v")
        if len(text) > MAX_MESSAGE or not is_printable(text):
            raise UsageError(f"an announcement has at most {MAX_MESSAGE} printable characters; shorten or retype it")
        if not re.fullmatch(r"([0-9]{1,7}(\.[0-9]{1,7}){0,3})?", min_version):
            raise UsageError(f"--min-version {min_version[:40]!r} is not a version; write one such as 0.3.0")
        return Message(await self.look(), text, min_version)

    async def revised(self, change: Change) -> Manifest:
        """Return the newest settings with a change."""
        current = await self.current(change)
        values = change.values(current)
        if not any(key.startswith("data.") for key in values):
            return await _read_in_thread(revise, current, values)
        # This recognises a source that was signed at the same path on another machine.
        typed = [path for path in values.get("data.path", ()) if path not in NAMED_DATA]
        locations.record(typed, self._owner, name=locations.DATA)
        settings = self._with_aliases(await _read_in_thread(revise, current, values))
        phase = self._log.newest
        if phase.needs_upgrade and has_same_index(phase.manifest, settings):  # --data has named a copy.
            self._upgrades[phase.id] = Upgrade(self._upgrades[phase.id].settings, has_same_samples=True)
        return settings

    def _with_aliases(self, settings: Manifest) -> Manifest:
        earlier = (phase.manifest for phase in self._log.newest.line)
        return locations.with_data_aliases(settings, self._owner, earlier)

    async def _propose(
        self,
        kind: Kind,
        status: PhaseState,
        change: Change,
        to: int | None = None,
        settings: Manifest | None = None,
        length: Length | None = None,
    ) -> Proposal:
        phase = self._log.newest
        current = await self.current(change)
        values = change.values(current)
        settings = settings or await self.revised(change)
        if kind in ("extend", "resume") and await self._is_left_by_python(settings):
            settings = await _with_this_library(settings)
        if is_other_python(current.data, settings.data):
            values.pop("data.path", None)  # New data would get its own budget.
        bases, reached = await self.bases(to)
        tuned, notes = await self._fine_tuned(current, settings, values, length, bases[0].head.outer_step)
        if tuned is not None:
            settings = tuned
        elif kind == "extend" or "budget.rounds" not in values:
            settings = with_same_budget(current, settings, bases[0].head.outer_step)
        if tuned is None:
            settings, epoch_notes = await self._within_epochs(settings, bases[0], values)
            notes.add(epoch_notes)
            settings, recipe_notes = await self._with_recipe(settings, bases[0].head.outer_step, values.keys())
            notes.add(recipe_notes)
        is_new_data = settings.data.get("files") != current.data.get("files")
        is_new_data = is_new_data and not is_other_python(current.data, settings.data)
        if is_new_data and settings.tuning.server and "tuning.max_tokens" not in values:
            settings = await self._with_epochs_of_new_data(settings, bases[0])
        proposal = Proposal(phase, kind, status, bases, reached, settings, values.keys(), change.peers or None)
        proposal.upgrade = self._upgrades.get(phase.id)
        proposal.notes += notes.lines
        proposal.warnings += notes.warnings
        if change.peers:
            await self._replace_servers(proposal, settings, change.peers)
        if tuned is not None:
            proposal.own_rounds = tuned.budget.rounds
            proposal.move_to(bases, reached)
        proposal.check(self._transport.wall())
        proposal.warnings += self.state_warnings()
        if to is not None and proposal.outer_step != to:
            proposal.notes.append(
                f"a long round skipped outer step {to}, so the run continues from the state before it, "
                f"at outer step {proposal.outer_step}"
            )
        proposal.warnings += new_prompt_warnings(current.data, settings.data)
        known = unused_settings(current) + crowding(current)
        warnings = unused_settings(settings) + crowding(settings)
        proposal.warnings += [warning for warning in warnings if warning not in known]
        if (weakness := weak_quorum(settings)) and not weak_quorum(current):
            proposal.warnings.append(f"{weakness}; raise it again when more nodes are present")
        auditor = settings.audit.auditor
        if auditor and phase.manifest.admits(auditor) and not settings.admits(auditor):
            proposal.warnings.append("this shuts out the auditor; appoint another with `atoll run audit --auditor`")
        if is_module(settings.model) and any(key.startswith("inner.") and key != "inner.batch" for key in values):
            proposal.warnings.append("the nodes run their own training loop, which ignores [inner] unless it reads it")
        admitted = [peer for peer in self._nodes(self._records) if settings.admits(peer, self._transport.passes)]
        nodes = len(admitted) // settings.stages.count
        if nodes < settings.round.quorum and proposal.changes().keys() & QUORUM_KEYS:
            proposal.warnings.append(f"a round needs {settings.round.quorum} nodes, and {nodes} are present")
        if proposal.has_new_data and not proposal.is_other_python:
            peers = self.bootstrap(change.peers)
            proposal.warnings += await check_sharing(self._transport, self._owner, settings, peers)
            if is_new_data and not DataConfig.from_table(settings.data).val_path:
                proposal.warnings.append("the validation data changes too, so the losses before and after differ")
        return proposal

    async def _fine_tuned(
        self, current: Manifest, settings: Manifest, values: Mapping[str, Any], length: Length | None, outer_step: int
    ) -> tuple[Manifest | None, Notes]:
        """Return the settings of fine-tuning if ``settings`` give examples to a pre-trained model, and their notes."""
        if "data.path" not in values or (not outer_step and is_pretraining(current.model)):
            return None, Notes()
        examples = await _read_in_thread(examples_after_text, current, settings)
        if examples is None:
            return None, Notes()
        if settings.round.by == "time" or ("budget.rounds" in values and length is None):
            return None, Notes(warnings=[KEPT_WARNING])
        own = {key: value for key, value in values.items() if key != "budget.rounds"}
        present = len(self._nodes(self._records)) // settings.stages.count
        tuned, notes = await _read_in_thread(fine_tune, current, own, examples, length or Length(), present)
        return self._with_aliases(tuned), notes

    async def _with_recipe(self, settings: Manifest, outer_step: int, given: Collection[str]) -> tuple[Manifest, Notes]:
        """Do :func:`.with_recipe` on a machine that may have nothing but the key."""
        arguments = self.phase.manifest, settings, outer_step, given
        model = read_model_table(settings.model)
        if isinstance(model, HFModelConfig) and has_new_outline(*arguments):
            try:
                await fetch_configuration(self._transport, self.bootstrap(), model.pins()["config"], self.folder)
            except AtollError as error:  # The owner must be able to steer while the Hub or the server is down.
                warning = "the rates and the outer step do not follow this change without the model's config.json"
                return settings, Notes(warnings=[f"{warning}: {error}"])
        return await _read_in_thread(with_recipe, *arguments), Notes()

    async def _within_epochs(self, settings: Manifest, base: Base, values: Mapping[str, Any]) -> tuple[Manifest, Notes]:
        """Do :func:`.within_epochs` for a change of the budget or the data, if the size of an epoch is known."""
        if not any(key == "budget.rounds" or key.startswith("data.") for key in values):
            return settings, Notes()
        try:
            epoch = await self.epoch_tokens(settings)
        except UsageError:
            return settings, Notes()
        has_own_budget = "budget.rounds" in {*values, *settings.tuning.keep}
        return within_epochs(self._log.newest, settings, base, epoch, has_own_budget=has_own_budget)

    async def epoch_tokens(self, settings: Manifest) -> int:
        """Return the tokens of an epoch with these settings. Raises :class:`UsageError` if nobody knows them."""
        return await epoch_tokens(settings, self._transport, self.bootstrap(), self.folder)

    async def _with_epochs_of_new_data(self, settings: Manifest, base: Base) -> Manifest:
        """Return the settings with the budget up to which their server may train on the new data."""
        epoch = 0
        with contextlib.suppress(UsageError):
            epoch = await self.epoch_tokens(settings)
        return settings.replace(tuning={"max_tokens": base.tokens + int(epoch_limit(settings, epoch) * epoch)})

    async def _replace_servers(self, proposal: Proposal, settings: Manifest, texts: Sequence[str]) -> None:
        """Say what a new list of bootstrap peers removes. A lost one that no list has named can only be banned."""
        listed = set(map(peer_of, texts))
        signed = set(map(peer_of, proposal.phase.bootstrap))
        peers = dict.fromkeys([*self.bootstrap(), *self.bootstrap(texts)])
        heard = await fetch_phases(self._transport, self._log, peers, min(self.timeout, 10.0))
        lost = [peer for peer in peers if peer not in (*heard, *listed, *signed)]
        banned = [peer for peer in (*settings.access.banned, *lost) if peer not in listed]
        proposal.settings = settings.replace(access={"banned": banned})
        proposal.warnings += [f"the server {peer} does not answer" for peer in sorted(listed - heard.keys())]
        dropped = signed - listed
        proposal.notes += [f"remove the server {peer}" for peer in (*sorted(dropped), *lost)]
        proposal.warnings += [f"{peer} is running; list it to keep it" for peer in dropped & heard.keys()]

    async def offered(self) -> list[Base]:
        """Return the newest states on offer, even if the run may be further. Raises :class:`NetworkError`."""
        return await self._finder.newest()

    async def bases(self, to: int | None, *, needs_digests: bool = True) -> tuple[list[Base], int | None]:
        """Return the states at outer step ``to``, or else the newest ones, and the step that the run has reached.

        Without ``needs_digests``, the newest states cost no download, and cannot be signed.
        """
        pause = unconfirmed_pause(self._log.newest)
        if to is None:
            try:
                bases = await self._finder.newest(needs_digests=needs_digests)
            except NetworkError as error:
                if pause or self._log.newest.outer_step or not await self._is_unstarted():
                    if self._log.newest.manifest.access.admit == "list":
                        relay = (
                            "The relay of a run with an access list does not connect this command to nodes behind NAT"
                        )
                        raise NetworkError(f"{error}. {relay}") from None
                    raise
                bases = await self._finder.at(0)
            confirmed = bases[0].head.outer_step
            reached = max(confirmed, self._finder.committed_step)
            if doubt := await self._doubt(bases, reached):
                raise NetworkError(
                    f"those that answer confirm only outer step {confirmed}, {doubt}; start a server or "
                    f"{self._finder.quorum_in_words()} with newer state folders, or give up any later steps with "
                    f"{rewind_command(self.phase, confirmed, names_settings=True)}"
                )
            return bases, reached
        newest = list((interrupted_by(pause) if pause else self._log.newest).bases)
        last = None
        with contextlib.suppress(NetworkError):  # A rewind is also the way out when the newest state is lost.
            newest = await self._finder.newest(needs_digests=False)
            last = min(base.head.outer_step for base in newest)
        bases = await self._finder.at(to)
        # The data position does not go back, so the samples that preceded a divergence are skipped.
        phase = self._log.newest
        earlier = phase.holding(bases[0]) or phase
        # An outdated table can equal a current one, and yet stand for other samples.
        has_same_data = earlier.manifest.data == phase.manifest.data and earlier.needs_upgrade == phase.needs_upgrade
        pairs = zip(bases, newest or bases, strict=True)
        return [
            replace(base, cursor=max(now.cursor, base.cursor if has_same_data else 0, key=leased_at))
            for base, now in pairs
        ], last

    async def _is_unstarted(self) -> bool:
        """Return whether no peer shows a commit, and too few have left the run to have made one among themselves."""
        if any(record.head.height for record in self.records):
            return False
        known = await fetch_names(self._transport, self.bootstrap(), min(self.timeout, 10.0))
        absent = known.keys() - {record.peer for record in self.records} - {*self.bootstrap(), *self._distrusted}
        # A server that does not even know itself has lost its folder. Only a ban is too urgent to allow for that.
        return bool(known or self._distrusted) and len(absent) < self._log.newest.manifest.round.quorum

    async def _doubt(self, bases: list[Base], reached: int) -> str:
        """Return why these may not be the run's newest states, whose work would then be lost, or else nothing."""
        phase = self._log.newest
        if phase.state != "running":
            return ""
        if (claimed := min(map(_claimed_step, self._records))) > reached + 1 + phase.manifest.round.in_flight:
            return f"although some claim {claimed}"
        is_start = not any(base.head.height for base in bases)
        # A stranger can forge an ending, so it does not count against nodes that are training.
        is_idle = is_start or not any(r.state in ("training", "averaging") for one in self._records for r in one)
        if is_idle and reached < phase.manifest.outer_steps and any(map(self._log.has_ended, phase.manifest.chains)):
            return "although the run has finished"
        is_young = phase.transition is not None and abs(self._transport.wall() - phase.transition.time) < YOUNG
        # An archive that was started a moment ago offers the start of the first phase too.
        is_vouched = self._finder.has_archive and phase.number > 0
        if is_start and not (is_young or is_vouched or await self._is_unstarted()):
            return "where the run was last changed or began, and nodes that are offline may be further"
        return ""

    # --- signing

    async def carry_out(self, proposal: Proposal | Message | Upload, wait: float, say: Say) -> dict[str, Any]:
        """Sign and publish a proposal, wait up to ``wait`` seconds for the nodes, and return the fields of ``--json``.

        Raises:
            UsageError: The run has entered another phase since the proposal was made.
            NetworkError: No peer has accepted the record.
        """
        if isinstance(proposal, Message):
            return await self._tell(proposal, say)
        if isinstance(proposal, Upload):
            peers = self.bootstrap()
            await hand_over(self._transport, self._owner, proposal.settings, peers, self.folder / "files", say)
            return {"signed": False}
        if proposal.settings is not None and proposal.has_new_data:
            peers = self.bootstrap(proposal.bootstrap)
            folder = self.folder / "files"
            await hand_over(self._transport, self._owner, proposal.settings, peers, folder, say, self._upgrader.copy)
        await self.client.phases(self.timeout)
        phase = self._log.newest
        if isinstance(proposal, Withdrawal) and phase.owners is proposal.phase.owners:
            proposal = await self._renewed(proposal, say)
        if phase is not proposal.phase:
            raise UsageError("the run has been changed meanwhile, so nothing was signed; try again")
        now = self._transport.wall()
        nodes_in = self._waiting_peers if phase.needs_upgrade or proposal.is_other_python else self._nodes
        nodes = nodes_in([r for r in records if now - r.issued <= OVERDUE] for records in await self._present(phase))
        if not isinstance(proposal, Withdrawal):
            await self._renew_bases(proposal, say)
        if phase.needs_upgrade and phase.state == "running" and proposal.kind in ("set", "extend"):
            await self._await_archive(proposal.bases, say)
            now = self._transport.wall()
        fields = proposal.to_json()
        self._log.add(sign_transition(proposal.transition(now), self._owner))
        if self._log.newest.state != proposal.status:
            self._log.add(sign_transition(proposal.halt(self._log.newest, now), self._owner))
        phase = self._log.newest
        try:
            await self._secure(phase.bases)
        except NetworkError:
            if not isinstance(proposal, Withdrawal):  # The only holder may be the server that loses its powers.
                raise
        given = await self._publish()
        if self._log.newest.owners is not phase:
            raise UsageError("another change was signed at the same time, and has won; see `atoll run history`")
        takers = several(len(given), "participant")
        say(f"signed change {phase.number} at outer step {phase.outer_step}; {takers} took it")
        nodes = frozenset(peer for peer in nodes if phase.manifest.admits(peer, self._transport.passes))
        observers = {record.peer for record in self.records if record.state == "observing"}  # They join a phase too.
        followed = await self._wait_for(nodes, phase, wait, nodes_in) - (observers - nodes)
        rest = "; the others follow when they hear of it, and `atoll status` shows them" if nodes - followed else ""
        if nodes | followed:
            say(f"{len(followed)} of {several(len(nodes | followed), 'node')} followed{rest}")
        elif phase.state == "running" and proposal.is_after_end:
            say("nodes exited when the run ended, unless they have --follow; ask their volunteers to start them again")
        else:
            say("no node is present; nodes follow when they start")
        return fields | {"given_to": len(given), "nodes": len(nodes | followed), "followed": len(followed)}

    async def _renewed(self, shown: Withdrawal, say: Say) -> Withdrawal:
        """Propose a withdrawal again, or a server could prevent it by changing the run while the organiser reads."""
        withdrawal = await shown.propose_again()
        for warning in withdrawal.warnings:
            if warning not in shown.warnings:
                say(f"the run has changed meanwhile: {warning}")
        return withdrawal

    async def _renew_bases(self, proposal: Proposal, say: Say) -> None:
        """Take the newest states again. A server could silence the nodes only after a harmless preview."""
        confirmed, shown = proposal.outer_step, self.state_warnings()
        was_proven = self._finder.is_proven
        proposal.move_to(*await self.bases(confirmed if proposal.kind == "rewind" else None))
        if proposal.outer_step < confirmed:
            raise NetworkError(f"outer step {confirmed} is no longer on offer, so nothing was signed; try again")
        if was_proven and not self._finder.is_proven:
            raise NetworkError(
                "only the server still vouches for the run's state, unlike in the preview, so nothing was signed; "
                "try again"
            )
        current = self.state_warnings()
        proposal.warnings = [warning for warning in proposal.warnings if warning not in shown] + current
        for warning in current:
            if warning not in shown:
                say(f"since the preview: {warning}")

    async def _tell(self, message: Message, say: Say) -> dict[str, Any]:
        time = max([int(self._transport.wall()), *(told.time + 1 for told in self._log.announcements)])
        self._log.add(
            sign_transition(Announcement(self._address.run_id, time, message.text, message.min_version), self._owner)
        )
        given, nodes = await self._publish(), self._nodes(self._records)
        followed = nodes.intersection(given)
        rest = "; the others get it from them" if nodes - followed else ""
        takers = several(len(given), "participant")
        say(f"{takers} took it, among them {len(followed)} of {several(len(nodes), 'node')}{rest}")
        return {"given_to": len(given), "nodes": len(nodes), "followed": len(followed)}

    async def _secure(self, bases: Sequence[Base]) -> None:
        """Give the transition first to peers that have its bases. The others would leave their chain and then wait."""
        for base in bases:
            holders = self._finder.holders(base)
            if holders and not await fetch_phases(self._transport, self._log, holders, min(self.timeout, 10.0)):
                raise NetworkError(
                    f"nobody who has the state of outer step {base.head.outer_step} has confirmed the change; look at "
                    "`atoll run history` before you try again"
                )

    async def _publish(self) -> list[PeerId]:
        peers = [*self.bootstrap(), *self._others()]
        held = await fetch_phases(self._transport, self._log, peers, min(self.timeout, 10.0))
        if given := [peer for peer, summary in held.items() if summary.phase == self._log.newest.id]:
            return given
        raise NetworkError(
            "nobody has confirmed the record; check that the server is up, and look at `atoll run history` before you "
            "try again"
        )

    async def _wait_for(
        self, nodes: Set[str], phase: Phase, wait: float, nodes_in: Callable[[_Chains], Set[str]]
    ) -> Set[str]:
        deadline, followed = self._transport.now() + wait, nodes_in(await self._present(phase))
        while nodes - followed and self._transport.now() < deadline:
            await asyncio.sleep(POLL_EVERY)
            followed |= nodes_in(await self._present(phase))
        return followed

    @staticmethod
    def _nodes(chains: _Chains) -> frozenset[str]:
        return frozenset(record.peer for records in chains for record in records if record.state in TRAINERS)

    def _waiting_peers(self, chains: _Chains) -> frozenset[str]:
        """Return all peers but the servers. A node that waits for an upgrade only serves, like an observer."""
        return frozenset(record.peer for records in chains for record in records).difference(self.bootstrap())


async def _with_this_library(settings: Manifest) -> Manifest:
    return settings.replace(data=await run_in_thread(library_pins))


def _release(version: str) -> list[int]:
    """Return the numbers by which a version of Python sorts, such as ``[3, 15, 0]`` for ``3.15.0rc1``."""
    return [int(number) for number in re.findall(r"[0-9]{1,9}", version)[:3]]


def _tell_download(size: int) -> None:
    print(
        f"too few nodes answer; downloading {human_bytes(size)} to check the server's state",
        file=sys.stderr,
    )


def _claimed_step(records: list[Record]) -> int:
    """Return the outer step that half of the records with a commit claim to have reached."""
    steps = sorted(record.head.outer_step for record in records if record.head.height)
    return steps[len(steps) // 2] if steps else 0
