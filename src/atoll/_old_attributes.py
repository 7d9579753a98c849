"""The attributes and keywords that classes had in 0.1.0 and 0.2.0, and where their values are now.

:mod:`._moved` copies the members of each class here to the real class of the same name, and gives each function to
its old module. atoll itself uses none of them, and type checkers do not see them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property, wraps
from operator import attrgetter
from typing import Any, ClassVar


def _moved_to(path: str) -> property:
    """Return an attribute that reads and writes the dotted ``path``."""
    owner, _, name = path.rpartition(".")

    def write(instance: object, value: object) -> None:
        setattr(attrgetter(owner)(instance) if owner else instance, name, value)

    return property(attrgetter(path), write, doc=f"The released name of ``{path}``.")


def accept_keyword(kind: type, renamed: Mapping[str, str]) -> None:
    """Let a constructor take its arguments under their old names too. ``renamed`` maps those to the current ones."""
    name = "__new__" if issubclass(kind, tuple) else "__init__"
    construct = getattr(kind, name)

    @wraps(construct)
    def with_old_name(*arguments: object, **keywords: object) -> object:
        return construct(*arguments, **{renamed.get(key, key): value for key, value in keywords.items()})

    setattr(kind, name, with_old_name)


class _Derived:
    """An attribute that is computed on every access. Unlike a property, it lets a program assign its own value."""

    def __init__(self, compute: Callable[[Any], object]) -> None:
        self._compute = compute

    def __get__(self, instance: object, owner: type | None = None) -> object:
        return self if instance is None else self._compute(instance)


def _penalised(kind: str) -> _Derived:
    """Return an attribute that shows one kind of the engine's penalties as a ``Backoff``."""

    def view(instance: Any) -> object:
        from .protocol.engine.trigger.penalty_view import PenaltyView

        return PenaltyView(instance._context.penalties, kind)

    return _Derived(view)


class Flight:
    place = _moved_to("slot")


class RoundState:
    _old_keywords: ClassVar = {"seal": "roster"}
    seal = _moved_to("roster")
    place = _moved_to("slot")
    chunks = _moved_to("averages.chunks")
    held = _moved_to("averages.held")
    failed_reducers = _moved_to("faults.failed")


class Round:
    _old_keywords: ClassVar = {"seal": "roster"}
    seal = _moved_to("roster")
    place = _moved_to("slot")
    signature = _moved_to("state.signature")
    theta = _moved_to("state.theta")
    silence = _moved_to("state.silence")
    started = _moved_to("state.started")
    ends = _moved_to("state.ends")
    chunks = _moved_to("state.averages.chunks")
    held = _moved_to("state.averages.held")
    failed_reducers = _moved_to("state.faults.failed")
    faulty = _moved_to("state.faults.observed")
    proposals = _moved_to("voter.proposals")
    signed = _moved_to("voter.signed")


class _EnginePart:
    _old_keywords: ClassVar = {
        "applying": "applier",
        "arrived": "on_new_head",
        "catching_up": "catch_up",
        "core": "context",
        "ends": "recent_commits",
        "engagement": "call_state",
        "handing": "island_update",
        "heads": "head_tracker",
        "incoming": "inbox",
        "keeping": "progress_saver",
        "landed": "on_landed",
        "reporting": "reporter",
        "reports": "peer_progress",
        "restoring": "restorer",
        "rounds": "runner",
        "saving": "checkpoint_saver",
        "succession": "election",
        "timing": "trigger",
        "training": "island_control",
    }


# These parts of the engine have only old keywords.
CallState = CatchUp = CheckpointSaver = CommitApplier = CommitInbox = Coordinator = HeadTracker = _EnginePart
IslandControl = IslandUpdate = PeerProgress = ProgressReporter = ProgressSaver = RecentCommits = _EnginePart
RoundMember = RoundRunner = StateRestorer = _EnginePart


class LeaderElection(_EnginePart):
    reluctant = _penalised("reluctant")
    sealless = _penalised("sealless")
    hasty = _penalised("hasty")
    misleading = _penalised("misleading")


class RoundTrigger(_EnginePart):
    deaf = _penalised("deaf")


class Counters:
    _old_keywords: ClassVar = {"in_vain": "consecutive_skips"}
    in_vain = _moved_to("consecutive_skips")

    def let_go(self: Any) -> None:
        self.end_hold()


class Learner:
    in_vain = _moved_to("consecutive_skips")


def _loss(self: Any, tokens: Any, reduction: str = "mean", mask: Any = None) -> Any:
    """Return the loss of predicting each next one of ``tokens`` [batch, time + 1], where ``mask`` keeps it."""
    from .node.models.device_batch import DeviceBatch
    from .node.models.loss import next_token_loss

    return next_token_loss(self, DeviceBatch.from_tokens(tokens, mask), reduction)


class Network:
    loss = _loss


class Transformer:
    loss = _loss


class HFNetwork:
    loss = _loss


class JoinedStages:
    loss = _loss


class ShardedNetwork:
    def forward(self: Any, tokens: Any, reduction: str, mask: Any) -> Any:
        return self.network.loss(tokens, reduction, mask) * self.weight

    def loss(self: Any, tokens: Any, reduction: str = "mean", mask: Any = None) -> Any:
        return self(tokens, reduction, mask)


class DataConfig:
    has_fourth_reader = _moved_to("keeps_copies_together")


class Observation:
    _old_keywords: ClassVar = {"ought": "should_step"}
    ought = _moved_to("should_step")


class CpuUsage:
    _old_keywords: ClassVar = {"wants": "is_runnable"}
    wants = _moved_to("is_runnable")


class Watchdog:
    more = _moved_to("copy_seconds")

    def look(self: Any, now: float, seen: object, share: object) -> object:
        return self.check(now, seen, share)


class Worker:
    steps_taken: int
    beside = _moved_to("side_stream")
    midway = _moved_to("is_in_step")
    owed = _moved_to("carried_fraction")
    still = _moved_to("paused_since")
    stopped = _moved_to("paused_seconds")
    told = _moved_to("has_had_order")
    until = _moved_to("step_limit")

    def attend(self: Any) -> None:
        self.handle_orders()

    def rest(self: Any) -> None:
        self.record_idle()

    def go_on(self: Any, until: int | None) -> None:
        self.set_step_limit(until)

    @property
    def stepped(self) -> bool:
        """Whether this process has taken an inner step."""
        return self.steps_taken > 0

    @stepped.setter
    def stepped(self, has_stepped: bool) -> None:
        self.steps_taken = max(self.steps_taken, 1) if has_stepped else 0


class Scheduler:
    @cached_property
    def places(self: Any) -> dict[int, int]:
        """The number of each chunk, by the index of its first parameter."""
        layout = self.manifest.layout
        return {layout.span(place).start: place for place in range(layout.count)}

    @_Derived
    def factors(self: Any) -> object:
        """The converter of low-rank payloads, if the run sends those. It is valid until the momentum changes."""
        from .protocol.diloco.lowrank import Factors, LowRankLayout

        layout = self.manifest.layout
        return Factors(layout) if isinstance(layout, LowRankLayout) else None


def _no_parameters(timetable: object) -> object:
    import numpy as np

    return np.zeros(0, np.float32)


class Timetable:
    """In 0.1.0 a timetable was the simulation of a model without parameters, so its counts of training stayed at 0."""

    cursor = 0
    steps = 0
    tokens = 0
    schedule = 0
    training_seconds = 0.0
    lowrank = None
    params = cached_property(_no_parameters)
    momentum = cached_property(_no_parameters)
    curve: cached_property[list[object]] = cached_property(lambda timetable: [])
    chunks = _Derived(attrgetter("fragments"))

    def on_progress(self, done: int, total: int) -> None:
        """Do nothing, because a timetable reports no progress."""

    @cached_property
    def specs(self: Any) -> object:
        from .node.models.catalog import spec_of

        return spec_of(self.model).tensors

    @cached_property
    def evaluator(self: Any) -> object:
        from .node.training.evaluate import Evaluator

        return Evaluator(self.model, self.data)


class Watch:
    def running(
        self: Any,
        transport: Any,
        signer: Any,
        manifest: Any,
        folder: Any,
        log: Any,
        address: str,
        *,
        feed: Any = None,
        is_data_shared: bool = False,
        own_address: Any = None,
        **more: Any,
    ) -> Any:
        from .monitoring.sources import Sources
        from .protocol.wire.address import RunAddress

        current = own_address or (lambda: RunAddress.parse(address))
        given = {name: source for name, source in more.items() if source is not None}
        sources = Sources(
            transport, signer, manifest, folder, current, feed=feed, is_data_shared=is_data_shared, **given
        )
        return self.watching(sources, log)


def open_session(
    *,
    address: str,
    state: Any,
    prefix: str,
    listen: Any,
    announce: Any,
    client_mode: bool,
    seed: Any,
    timeout: float,
    data: Any,
    echo: Any,
    needs_data: bool = True,
    val_data: Any = None,
    check: Any = None,
    role: Any = "member",
    caps: Any = None,
    **more: Any,
) -> Any:
    """The released form of ``start_session``, which takes its options as keywords."""
    from .node.runtime.session_start import SessionOptions, start_session

    if caps is not None:
        more["caps"] = caps
    options = SessionOptions(
        address=address,
        state=state,
        prefix=prefix,
        listen=listen,
        announce=announce,
        client_mode=client_mode,
        seed=seed,
        timeout=timeout,
        data=data,
        echo=echo,
        needs_data=needs_data,
        val_data=val_data,
        check=check,
        role=role,
        **more,
    )
    return start_session(options)
