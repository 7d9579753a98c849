"""Implements ``atoll run``: connects to a live run as its owner, and has a method for each command."""

import contextlib
import math
import re
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

from atoll.node.lookup.run_client import RunClient
from atoll.node.models.module_config import is_module
from atoll.organiser.drafts.data_checks import step_tokens
from atoll.organiser.owners_identity import link_identity, reads_as_owner
from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.base.printable import is_printable, repair_text
from atoll.protocol.base.units import several
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.phases.unconfirmed import unconfirmed_pause
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase, PhaseState
from atoll.protocol.status.phase_rows import settings_of
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Signer, load_identity
from atoll.protocol.wire.transition import MAX_MESSAGE, Base, Kind

from .changes import Change, revise
from .data_handover import check_sharing
from .delivery import Delivery
from .fine_tuning_phase import Length
from .proposal import Message, NothingLeft, Proposal, Upload, Verdict
from .proposer import Proposer, with_this_library
from .run_view import RunView, Say, nodes_in
from .upgrade import check_upgraded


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


class Steering(RunView):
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
        super().__init__(client, address, log, folder, timeout)
        self._owner = owner
        self.proposer = Proposer(self, owner, pinned)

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
            if await self.proposer.is_left_by_python(phase.manifest):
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
            await self.proposer.await_archive_early()
        self.proposer.upgrader.copy = copy
        settings = await self.proposer.upgraded(change)
        if values := change.values(settings):
            settings = revise(settings, values)
        if await self.proposer.is_left_by_python(settings):
            settings = await with_this_library(settings)
        proposal = await self.proposer.propose("set" if to is None else "rewind", status, change, to, settings)
        proposal.fields["action"] = "upgrade"
        return proposal

    async def move_to_library(self) -> Proposal:
        """Propose to go on with the standard library of this Python, and to change nothing else."""
        phase = await self.look()
        return await self.proposer.propose(
            "set", phase.state, Change(), settings=await with_this_library(phase.manifest)
        )

    async def check_unfinished(self) -> list[Base]:
        """Raise :class:`NothingLeft` if an outdated run has finished, or return its states, perhaps without digests."""
        bases, reached = await self.bases(None, needs_digests=False)
        if (reached or 0) >= self.phase.manifest.outer_steps:
            raise NothingLeft(
                "the run has finished, and needs no upgrade to be exported or verified; to train on, use "
                "`atoll run extend --rounds N`, which upgrades it too"
            )
        return bases

    async def set(self, change: Change) -> Proposal | Upload:
        """Propose new settings. Naming only the current data hands it to the bootstrap peers again."""
        phase = await self.look()
        check_upgraded(phase)
        settings = await self.proposer.revised(change)
        if change.data and not change.peers and settings_of(settings) == settings_of(phase.manifest):
            return Upload(phase, settings, await check_sharing(self.transport, self._owner, settings, self.bootstrap()))
        proposal = await self.proposer.propose("set", phase.state, change, settings=settings)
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
            each, basis = self._tokens_per_round(revise(await self.proposer.current(change), settings))
            rounds = math.ceil(tokens / each)
        change = change.with_words(f"budget.rounds={phase.manifest.budget.rounds + rounds}")
        status: PhaseState = "paused" if phase.state == "paused" else "running"
        proposal = await self.proposer.propose("extend", status, change, length=length)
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
        nodes = min(max(len(nodes_in(self.records_by_chain)) // settings.stages.count, rules.quorum), rules.max_group)
        each = nodes * rules.inner_steps * step_tokens(settings)
        return each, f", if {nodes} {'lanes' if settings.stage_manifests else 'nodes'} train"

    async def resume(self, change: Change) -> Proposal:
        phase = await self.look()
        if phase.state == "running":
            check_upgraded(phase)
            raise UsageError("the run is neither paused nor stopped; if it has finished, use `atoll run extend`")
        return await self.proposer.propose("resume", "running", change)

    async def rewind(self, outer_step: int, change: Change) -> Proposal:
        phase = await self.look()
        check_upgraded(phase, f"--rewind {outer_step}")
        return await self.proposer.propose("rewind", phase.state, change, outer_step)

    async def set_bans(self, banned: Sequence[str], to: int | None = None, pardoned: Sequence[str] = ()) -> Proposal:
        """Propose a new list of banned peers, and with ``to`` also to rewind to that outer step.

        Any ``pardoned`` replace the entries of ``audit.pardoned``.
        """
        self.distrust(banned)
        phase = await self.look()
        check_upgraded(phase)
        settings = phase.manifest.replace(access={"banned": list(banned)})
        if pardoned:
            settings = settings.replace(audit={"pardoned": list(pardoned)})
        try:
            proposal = await self.proposer.propose(
                "set" if to is None else "rewind", phase.state, Change(), to, settings
            )
        except (NetworkError, UsageError) as error:
            if to is None and len(banned) > len(phase.manifest.access.banned):
                raise type(error)(f"{error}. To ban and rewind at once, add --rewind STEP") from None
            raise
        proposal.given = ["access.banned", "audit.pardoned"]
        return proposal

    async def pause(self) -> Proposal:
        return await self._halt("pause", "paused")

    async def stop(self) -> Proposal:
        return await self._halt("stop", "stopped")

    async def _halt(self, kind: Kind, status: PhaseState) -> Proposal:
        phase = await self.look()
        if phase.state in (status, "stopped"):
            raise UsageError(f"the run is {phase.state} already; `atoll run resume` continues it")
        proposal = Proposal(phase, kind, status, *await self.bases(None))
        proposal.check(self.transport.wall())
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

    async def carry_out(self, proposal: Proposal | Message | Upload, wait: float, say: Say) -> dict[str, Any]:
        """Do :meth:`.Delivery.carry_out` with the result of another method."""
        return await Delivery(self, self._owner, self.proposer.upgrader.copy).carry_out(proposal, wait, say)
