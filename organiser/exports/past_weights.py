"""Gives the weights of an earlier outer step, or the mean of the recent ones, from a run's archive.

The mean of the states before a step takes the place of the decay of the learning rate that they have not had.
"""

import asyncio
import contextlib
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.node.models.export import Checkpoint, Metadata, Provenance, obtain_model
from atoll.node.models.module_config import is_module
from atoll.node.reporting.command_warnings import print_warning
from atoll.node.runtime.contributors import commits_of, credited, credits_at, whole_checkpoint
from atoll.node.runtime.remote_weights import fetch_stage_files, pause_finder
from atoll.node.runtime.session import MANIFEST_FILE, Session
from atoll.node.training.schedule import rate, schedule_progress
from atoll.organiser.drafts.scaling import is_lora
from atoll.protocol.archive.folder import LocalHistory
from atoll.protocol.archive.history import HISTORY_FOLDER, History
from atoll.protocol.archive.reader import Key, ReadOnlyDisk
from atoll.protocol.archive.restore_points import RestorePoints, ask_points, describe_ranges, segments
from atoll.protocol.archive.restorer import Restorer, Tip, stretches_of
from atoll.protocol.archive.results import ask_losses, validated_since
from atoll.protocol.archive.transfer import RemoteHistory
from atoll.protocol.archive.verifier import START, Source, check_hashes, inline
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.errors import CheckpointError, StateError, TransportError
from atoll.protocol.base.state_folder import OBSERVER_FOLDER
from atoll.protocol.chains.transports import chain_transports
from atoll.protocol.chains.whole import StageState, WholeModel
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.phases.pause_finder import PauseFinder
from atoll.protocol.phases.unconfirmed import UNCONFIRMED_WEIGHTS, open_claim, unconfirmed_pause
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.position import Position
from atoll.protocol.sync.log_reader import position_before
from atoll.protocol.sync.messages import PAGE_COMMITS
from atoll.protocol.wire.messages import Body, hash_of
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId, Transport

from .saved_weights import MissingStep, read_weights, state_folders_at, with_phases, with_records
from .state_folders import is_state_folder, open_unlocked, read_phases
from .validation_curve import NO_LOSSES, KeptSteps, ValidationCurve, check_validated

STATES = 4
"""The states in a mean. They recover about 80 % of a decay's gain, and more add little
(``python -m bench.quality.weight_average``)."""
WINDOW = 5
"""A mean covers the last of so many equal parts of the run so far."""
HIGH_RATE = 0.5
"""The share of its peak from which a learning rate counts as not yet decayed."""
LONG_RUN = 80
"""The outer steps from which a mean is the default. Before, the loss may fall so fast that earlier states do harm."""
REPORT_EVERY = 5.0


@dataclass(frozen=True)
class Wanted:
    """Which weights to export.

    Args:
        outer_step: The outer step, or None for the newest.
        average: Whether to take the mean of the states up to that step. None leaves that to :meth:`is_mean`.
        is_published: Whether the export is for the public.
        on_unfinished: Is called with the outer step of the newest weights and the run's last one, if they differ.
        is_best: Whether to take the step with the lowest validation loss, instead of ``outer_step``.
        on_overfitted: Is called with a sentence if the newest weights are clearly worse than the best.
    """

    outer_step: int | None = None
    average: bool | None = None
    is_published: bool = False
    on_unfinished: Callable[[int, int], None] | None = None
    is_best: bool = False
    on_overfitted: Callable[[str], None] | None = None

    def note_losses(self, curve: ValidationCurve, outer_step: int) -> None:
        """Call ``on_overfitted`` if the loss of the newest weights, which are of ``outer_step``, has risen."""
        if self.on_overfitted and (advice := curve.advice_against(outer_step)):
            self.on_overfitted(advice)

    def at_best(self, curve: ValidationCurve, outer_step: int) -> Wanted:
        """Say which step is the best, and return the wish for it."""
        _say(f"the best outer step is {outer_step:,}, with a validation loss of {curve.losses[outer_step]:.4g}")
        return replace(self, outer_step=outer_step, is_best=False)

    def note_progress(self, phase: Phase, outer_step: int) -> None:
        """Call ``on_unfinished`` if the newest weights are wanted, and the run has further to go."""
        planned = phase.manifest.outer_steps
        if self.on_unfinished and self.outer_step is None and phase.state != "stopped" and outer_step < planned:
            self.on_unfinished(outer_step, planned)

    def is_mean(self, phase: Phase, outer_step: int) -> bool:
        """Return whether to take the mean. By default, it is for a long run that ends or is published undecayed."""
        if self.average is not None:
            return self.average
        if self.outer_step is not None or not (self.is_published or phase.state == "stopped"):
            return False
        return _gains_from_mean(phase.manifest, outer_step)


def _gains_from_mean(manifest: Manifest, outer_step: int) -> bool:
    # A user's loop has a schedule of its own, and a mean of LoRA factors is not that of their products.
    if outer_step < LONG_RUN or is_module(manifest.model) or is_lora(read_model_table(manifest.model)):
        return False
    inner = InnerConfig.from_table(manifest.inner)
    progress = outer_step / manifest.regular_steps
    is_warm = schedule_progress(inner, progress * (1 - 1 / WINDOW)) >= inner.warmup
    return is_warm and rate(inner, progress) >= HIGH_RATE


class _Archive(Protocol):
    async def points(self, outer_step: int | None) -> RestorePoints:
        """Return what can be restored, with the bases at an outer step."""

    def source(self, chain: Manifest) -> Source:
        """Return the history of one chain of one phase."""

    async def offload(self, function: Callable[..., Any], /, *arguments: Any) -> Any:
        """Call a function that takes long."""


class _FolderArchive:
    """The archive in a state folder, which may be in use."""

    def __init__(self, folder: Path, phase: Phase) -> None:
        self._folder = folder
        self._chains = []
        for index in range(len(phase.first.chains)):
            tips = [self._tip(chain, end) for chain, end in segments(phase, index)]
            while (stretches := stretches_of(tips)) is None:
                pass
            self._chains.append(stretches)

    def _tip(self, chain: Manifest, end: Base | None) -> Tip:
        disk = ReadOnlyDisk(self._folder / chain.subfolder / HISTORY_FOLDER)
        restorer = Restorer(History(disk, chain, sys.maxsize, lambda warning: None), chain)
        if end is None:
            return Tip(restorer, open_unlocked(self._folder, chain).best(), None, is_held=False)
        return Tip(restorer, end.head, end.digest, is_held=False)

    async def points(self, outer_step: int | None) -> RestorePoints:
        return RestorePoints.of(self._chains, outer_step)

    def source(self, chain: Manifest) -> Source:
        return LocalHistory.open(self._folder / chain.subfolder, chain)

    async def offload(self, function: Callable[..., Any], /, *arguments: Any) -> Any:
        return await inline(function, *arguments)


@dataclass
class _ServerArchive:
    transport: Transport
    peer: PeerId
    finder: PauseFinder | None = None
    """Checks the server's answers against signed commits, while the run is paused on the server's word."""

    async def points(self, outer_step: int | None) -> RestorePoints:
        if self.finder is not None:
            return await self.finder.points(self.peer, outer_step)
        return await ask_points(self.transport, self.peer, outer_step)

    def source(self, chain: Manifest) -> Source:
        transport = chain_transports(self.transport, chain.whole)[chain.index]
        return RemoteHistory(transport, chain, self.peer, is_archive=True)

    async def offload(self, function: Callable[..., Any], /, *arguments: Any) -> Any:
        return await self.transport.offload(function, *arguments)


class _Replay:
    """Rebuilds states of one of ``Manifest.chains``. Each starts from the one before, unless a checkpoint is nearer."""

    def __init__(self, archive: _Archive, phase: Phase, index: int) -> None:
        self._archive = archive
        self._phase = phase
        self._index = index
        self._last: tuple[Base, GlobalState] | None = None
        self._report_at = time.monotonic() + REPORT_EVERY

    async def state(self, base: Base) -> GlobalState:
        """Return the verified state of a base. The next call changes it. Raises :class:`CheckpointError`."""
        state = await self._rebuild(base)
        if state is None or await self._archive.offload(state.digest) != base.digest:
            raise CheckpointError(
                f"the server's history does not lead to the state of outer step {base.head.outer_step}; it is damaged "
                "or has just been thinned, so try again, and check it with `atoll verify`"
            )
        self._last = base, state
        return state

    async def _rebuild(self, base: Base) -> GlobalState | None:
        if (holder := self._phase.holding(base)) is None:
            return None
        chain = holder.manifest.chains[self._index]
        source = self._archive.source(chain)
        starts = {START, *(await source.index())[1]}
        last_key, last_state = None, None
        if self._last is not None and self._last[0].chain == base.chain:
            last_key, last_state = _key_of(self._last[0]), self._last[1]
            starts.add(last_key)

        key = _key_of(base)
        bodies: list[Body] = []
        while key not in starts:
            page = await source.commits(key, PAGE_COMMITS)
            if not page or page[0].key != key:
                return None
            for stored in page:
                if stored.key != key or key in starts:
                    break
                bodies.append(stored.commit().body)
                key = Key.before(bodies[-1])

        state = last_state if key == last_key else await self._stored(source, chain, key)
        if state is None or not bodies:
            return state
        position = position_before(bodies[-1], chain, chain.layout)
        codec = get_codec(chain.codec.format)
        replica: Replica = await self._archive.offload(Replica, chain, chain.layout, codec, state, position)
        for body in reversed(bodies):
            chunks = await source.averages(Key.of(body.height, hash_of(body)), body) if body.chunks else []
            if chunks is None:
                return None
            await self._archive.offload(check_hashes, body, chunks)
            await self._archive.offload(replica.apply, body, hash_of(body), chunks)
            self._report(f"restoring outer step {base.head.outer_step}: at {body.outer_step}")
        return replica.state

    async def _stored(self, source: Source, chain: Manifest, key: Key) -> GlobalState | None:
        """Return a checkpoint, or the state from which a chain starts."""
        if key == START:
            if chain.bases and self._last is not None and self._last[0].digest == chain.bases[self._index].digest:
                return self._last[1]
            initial = await source.initial()
            return await self._rebuild(chain.bases[self._index]) if initial is None and chain.bases else initial
        state = GlobalState.fresh(chain.layout, np.empty(chain.layout.parameters, np.float32))

        def on_blob(index: int, blob: bytes) -> None:
            state.set_blob(index, blob)
            self._report(f"reading a checkpoint: {index / (2 * chain.layout.count):.0%}")

        return state if await source.checkpoint(key, on_blob) else None

    def _report(self, line: str) -> None:
        if time.monotonic() >= self._report_at:
            self._report_at = time.monotonic() + REPORT_EVERY
            _say(line)


def _key_of(base: Base) -> Key:
    return Key.of(base.head.height, base.head.id)


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


async def _whole_at(archive: _Archive, phase: Phase, outer_step: int) -> tuple[Phase, WholeModel]:
    """Return the model at an outer step, and the phase that has trained it. Raises :class:`MissingStep`."""
    points = await archive.points(outer_step)
    holder = phase.holding(points.bases[0]) if points.bases else None
    if holder is None:
        raise MissingStep(outer_step, points.ranges)
    states = []
    for index, base in enumerate(points.bases):
        state = await _Replay(archive, phase, index).state(base)
        states.append(StageState(Position(base.head, base.cursor, base.tokens), base.digest, state.params))
    whole = WholeModel.of(holder.manifest, states)
    if whole.position.head.outer_step != outer_step:
        _say(f"a long round has skipped outer step {outer_step}, so this is the state before it")
    return holder, whole


def earlier_steps(ranges: Sequence[tuple[int, int]], outer_step: int, since: int = 0) -> list[int]:
    """Return the steps to average with ``outer_step``: those in ``ranges`` nearest to an even spacing, oldest first."""
    lowest = max(outer_step - outer_step // WINDOW, since)
    held = [(max(first, lowest), min(last, outer_step - 1)) for first, last in ranges]
    steps = set()
    for number in range(1, STATES):
        goal = outer_step - (outer_step - lowest) * number // STATES
        nearest = [min(max(goal, first), last) for first, last in held if first <= last]
        if nearest:
            steps.add(min((abs(step - goal), step) for step in nearest)[1])
    return sorted(steps)


def _trained_alike_since(phase: Phase, outer_step: int) -> int:
    """Return the step from which the run has had the data of ``outer_step``. A mean across it would undo annealing."""
    since, before = 0, None
    for chain, _ in segments(phase, 0):
        if chain.start.head.outer_step >= outer_step:
            break
        config = DataConfig.from_table(chain.data)
        data = config.files, config.weights
        if before not in (None, data):
            since = chain.start.head.outer_step
        before = data
    return since


async def _mean(archive: _Archive | None, phase: Phase, last: Checkpoint, wanted: Wanted) -> Checkpoint:
    """Return the mean of ``last`` and earlier states. If the mean is only the default, ``last`` will do."""
    outer_step = last.metadata.outer_step
    if not wanted.is_mean(phase, outer_step):
        return last
    try:
        if archive is None:
            raise CheckpointError(f"a mean needs earlier states, and only a server has them; {_USE_ARCHIVE}")
        return await _mean_from(archive, phase, last)
    except (StateError, TransportError) as error:
        if wanted.average:
            raise
        print_warning(f"the learning rate has not decayed, and the last weights are exported alone: {error}")
        return last


_USE_ARCHIVE = "give the address of a run whose server keeps one, or that server's state folder"


async def _mean_from(archive: _Archive, phase: Phase, last: Checkpoint) -> Checkpoint:
    outer_step = last.metadata.outer_step
    ranges = (await archive.points(None)).ranges
    replays = [_Replay(archive, phase, index) for index in range(len(phase.first.chains))]
    total = last.params.copy()
    steps = {outer_step}
    for step in earlier_steps(ranges, outer_step, _trained_alike_since(phase, outer_step)):
        bases = (await archive.points(step)).bases
        if not bases or bases[0].head.outer_step in steps:
            continue
        steps.add(bases[0].head.outer_step)
        start = 0
        for replay, base in zip(replays, bases, strict=True):
            params = (await replay.state(base)).params
            total[start : start + params.size] += params
            start += params.size
    if len(steps) == 1:
        raise CheckpointError(
            f"the server holds no earlier state from the last fifth before outer step {outer_step}, only "
            f"{describe_ranges(ranges) or 'none'}; a longer run or a larger --archive-size gives it some"
        )
    total /= len(steps)
    if not _gains_from_mean(phase.manifest, outer_step):
        print_warning(
            "a mean is known to help only a long run without LoRA whose learning rate has not decayed; "
            "compare it with the last weights"
        )
    _say(f"taking the mean of the outer steps {', '.join(map(str, sorted(steps)))}; --no-average takes only the last")
    return replace(last, params=total, provenance=replace(last.provenance, averaged=sorted(steps)))


def read_wanted(path: Path, wanted: Wanted) -> Checkpoint:
    """Like :func:`.saved_weights.read_weights`, for any weights. Raises :class:`StateError` if they are not there."""
    with contextlib.closing(asyncio.new_event_loop()) as loop:  # asyncio.run would hold Ctrl-C back while this blocks.
        return loop.run_until_complete(read_wanted_now(path, wanted))


async def read_wanted_now(path: Path, wanted: Wanted) -> Checkpoint:
    """Like :func:`read_wanted`, within an event loop, which it blocks."""
    folders = state_folders_at(path)
    if not folders:
        if wanted.is_best:
            raise CheckpointError(NO_LOSSES)
        if (server := _server_of_upload(path)) is not None:
            return await _mean_on_server(server, read_weights(path, wanted.outer_step), wanted)
        if wanted.average:
            raise CheckpointError(f"--average needs earlier states, and only a server has them; {_USE_ARCHIVE}")
        return read_weights(path, wanted.outer_step)
    phase = read_phases(folders, Manifest.load(folders[0] / MANIFEST_FILE))[0].newest
    kept = KeptSteps(folders, phase)
    if not wanted.is_best:
        return await _read_step(path, folders, phase, kept, wanted)
    check_validated(phase)
    steps = kept.curve.best_steps()
    try:
        return await _read_step(path, folders, phase, kept, wanted.at_best(kept.curve, steps[0]))
    except MissingStep as missing:  # The observer has not kept it, or a rewind has abandoned the kept step.
        held = [step for step in steps if any(first <= step <= last for first, last in missing.ranges)]
        if not held:
            raise
    print_warning(f"the source does not hold outer step {steps[0]:,}, so the best of its other steps is exported")
    return await _read_step(path, folders, phase, kept, wanted.at_best(kept.curve, held[0]))


async def _read_step(path: Path, folders: Sequence[Path], phase: Phase, kept: KeptSteps, wanted: Wanted) -> Checkpoint:
    """Return the newest weights or those of a step, from an observer's best step, the stores or the archive."""
    history = Path(phase.first.chains[0].subfolder, HISTORY_FOLDER)
    folder = next((folder for folder in folders if (folder / history).is_dir()), None)
    archive = None
    try:
        if wanted.outer_step is not None and wanted.outer_step in kept.files:
            found = with_records(kept.read(wanted.outer_step), folders)
        else:
            found = read_weights(path, wanted.outer_step)
    except MissingStep as missing:
        ranges = [*missing.ranges, *((step, step) for step in kept.files)]
        if folder is None:
            raise MissingStep(missing.outer_step, ranges) from None
        archive = _FolderArchive(folder, phase)
        try:
            holder, whole = await _whole_at(archive, phase, missing.outer_step)
        except MissingStep as also:
            raise MissingStep(missing.outer_step, [*ranges, *also.ranges]) from None
        found = with_records(with_phases(_as_checkpoint(folder, holder, whole), phase), folders)
    wanted.note_progress(phase, found.metadata.outer_step)
    if wanted.outer_step is None:
        wanted.note_losses(kept.curve, found.metadata.outer_step)
    if folder is not None and wanted.is_mean(phase, found.metadata.outer_step):
        archive = archive or _FolderArchive(folder, phase)
    return await _mean(archive, phase, found, wanted)


def _server_of_upload(path: Path) -> Path | None:
    """Return the server's state folder if ``path`` holds the weights that its observer has saved for ``--publish``."""
    path = path.absolute()
    if path.parts[-3:] == (OBSERVER_FOLDER, "publish", "weights") and is_state_folder(path.parents[2]):
        return path.parents[2]
    return None


async def _mean_on_server(folder: Path, last: Checkpoint, wanted: Wanted) -> Checkpoint:
    phase = read_phases([folder], Manifest.load(folder / MANIFEST_FILE))[0].newest
    archive = None
    if last.metadata.run == phase.first.run_id.hex() and wanted.is_mean(phase, last.metadata.outer_step):
        with contextlib.suppress(StateError):  # The upload is a backup too, so it must not depend on the archive.
            archive = _FolderArchive(folder, phase)
    return await _mean(archive, phase, last, wanted)


def _as_checkpoint(folder: Path, phase: Phase, whole: WholeModel) -> Checkpoint:
    model = read_model_table(phase.manifest.model)
    obtain_model(model, folder)
    credits = credits_at(folder, phase, dict(enumerate(whole.positions)))
    provenance = credited(Provenance.of(phase.manifest, commits_of(phase, whole), {}), credits)
    return Checkpoint(whole.params, model, Metadata.at(phase.first, whole.position, whole.digest.hex()), provenance)


async def download_wanted(
    wanted: Wanted,
    timeout: float,
    session: Session,
    bootstrap: Sequence[PeerId],
    newest: Callable[[], Awaitable[Checkpoint]],
) -> Checkpoint:
    """Return weights of the session's run. The last three arguments are those of ``remote_weights.Choose``."""
    if session.phase.state == "stopped" and unconfirmed_pause(session.phase):
        print_warning(UNCONFIRMED_WEIGHTS)
    bootstrap = session.bootstrap()
    if wanted.is_best:
        check_validated(session.phase)
        curve = await _served_curve(session, bootstrap)
        best = wanted.at_best(curve, curve.best_steps()[0])
        try:
            return await download_wanted(best, timeout, session, bootstrap, newest)
        except MissingStep as missing:
            raise CheckpointError(
                f"the server's history no longer has outer step {missing.outer_step}, but its observer keeps the best "
                "step; run this command on the server, with its state folder in place of the address"
            ) from None
    # No commit attests the state of a pause, so only the nodes can confirm it.
    is_at_pause = open_claim(session.phase) is not None and wanted.outer_step == session.phase.outer_step
    if wanted.outer_step is None or is_at_pause:
        found = await newest()
        wanted.note_progress(session.phase, found.metadata.outer_step)
        if wanted.outer_step is None and wanted.on_overfitted:
            wanted.note_losses(await _served_curve(session, bootstrap), found.metadata.outer_step)
        if not wanted.is_mean(session.phase, found.metadata.outer_step):
            return found
        archive = await _best_server(session, bootstrap, found.metadata.outer_step - 1)
    else:
        if (archive := await _best_server(session, bootstrap, wanted.outer_step)) is None:
            raise CheckpointError(
                "--step needs a server that keeps the run's history, and none has answered; export a state folder "
                "instead"
            )
        holder, whole = await _whole_at(archive, session.phase, wanted.outer_step)
        await fetch_stage_files(session, holder, bootstrap, timeout)
        found = with_phases(await whole_checkpoint(session, holder, whole, bootstrap), session.phase)
    return await _mean(archive, session.phase, found, wanted)


async def _served_curve(session: Session, bootstrap: Sequence[PeerId]) -> ValidationCurve:
    since = validated_since(session.phase, sys.maxsize)
    return ValidationCurve(await ask_losses(session.transport, bootstrap, since, sys.maxsize))


async def _best_server(session: Session, bootstrap: Sequence[PeerId], outer_step: int) -> _ServerArchive | None:
    """Return the first archive that can restore an outer step, or else the first that answers."""
    answering = None
    finder = await pause_finder(session, bootstrap)
    for peer in bootstrap:
        archive = _ServerArchive(session.transport, peer, finder)
        with contextlib.suppress(TransportError):
            if (await archive.points(outer_step)).bases:
                return archive
            answering = answering or archive
    return answering
