"""The Prometheus metrics of a run."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import get_args

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from atoll.protocol.status.audits import Audits
from atoll.protocol.status.updates import RelayRow
from atoll.protocol.status.view.judgements import DateStatus, date_status, is_over, pace_setter, state_of
from atoll.protocol.wire.connection import connection_of

from .alerts.conditions import CONDITIONS
from .board import Board
from .run_json import count_versions
from .view import MonitorView

GAUGES = {
    "outer_step": ("outer_step", "Outer steps taken so far."),
    "planned_outer_steps": ("outer_steps", "Outer steps of the whole run."),
    "tokens_per_second": ("tokens_per_second", "Averaged tokens per second over the recent outer steps."),
    "outer_step_duration_seconds": ("seconds_per_outer_step", "Mean time between the recent outer steps."),
    "last_outer_step_timestamp_seconds": ("last_step_time", "Unix time of the last outer step."),
    "remaining_seconds": ("eta_seconds", "Estimated time until the run finishes."),
    "date_timestamp_seconds": ("until", "Unix time at which the run should end."),
    "resting": ("resting", "1 while the run waits for nodes at a time at which that is usual."),
    "train_loss": ("train_loss", "Latest training loss in nats per token."),
    "best_train_loss": ("best_train_loss", "Lowest training loss so far."),
    "validation_loss": ("validation_loss", "Latest validation loss in nats per token."),
    "best_validation_loss": ("best_validation_loss", "Lowest validation loss so far."),
    "drift": ("drift", "Latest KL divergence from the base on ordinary conversations, in nats per token."),
    "non_finite_peers": ("non_finite_peers", "Peers that saw a NaN or infinite gradient or loss in the last minute."),
    "diverged_peers": ("diverged_peers", "Peers whose loss is worse than guessing or no longer finite."),
    "nodes": ("nodes", "Nodes that can take part in a round."),
    "slow_nodes": ("slow_nodes", "Nodes whose link is too slow for all of their work or for the averages."),
    "anchored_outer_step": ("anchored_step", "The outer step of the organiser's newest anchor."),
    "tokens_per_sample": ("tokens_per_sample", "Mean tokens in a sample of a user's own loop."),
    "phase": ("phase", "The number of the newest phase, which is 0 until the run is changed."),
    "quorum": ("quorum", "Nodes that a round needs."),
    "last_update_timestamp_seconds": ("updated", "Unix time at which the monitor last polled the run."),
}
"""For each gauge, its field in ``/api/run`` and its help text. A gauge is absent while its value is unknown."""


class RunCollector(Collector):
    """Turns the view of a :class:`Board` into metrics."""

    def __init__(self, board: Board) -> None:
        self._board = board

    def collect(self) -> Iterator[Metric]:
        fields = self._board.view()
        for name, (key, text) in GAUGES.items():
            yield from _gauge(name, text, fields[key])
        view = self._board.current()
        yield from _run_metrics(view)
        yield from _peer_metrics(view)
        if view.audits is not None and view.audits.is_used:
            yield from _audit_metrics(view.audits)
        if view.relay is not None:
            yield from _relay_metrics(view.relay)


def _run_metrics(view: MonitorView) -> Iterator[Metric]:
    yield _labelled("run_info", "The run's id and name.", ["run_id", "name"], [([view.run.run_id, view.run.name], 1)])
    yield from _gauge("finished", "1 if the run has finished or was stopped.", is_over(view))
    yield from _gauge("paused", "1 while the run is paused.", state_of(view) == "paused")
    yield CounterMetricFamily("atoll_tokens", "Tokens averaged into the model.", value=view.tokens)
    yield CounterMetricFamily("atoll_aborted_rounds", "Rounds that were aborted.", value=view.aborted_rounds)
    status = date_status(view)
    if status is not None:
        statuses = [([name], name == status) for name in get_args(DateStatus)]
        yield _labelled("date_status", "1 for whether the run will end on its deadline.", ["status"], statuses)
    raised = {alert.kind for alert in view.alerts}
    alerts = [([kind], kind in raised) for kind in CONDITIONS]
    yield _labelled("alert", "1 while the run needs its organiser for this reason.", ["kind"], alerts)
    values = [([name], value) for name, (_, value) in view.metrics.items()]
    yield _labelled("metric", "Latest value of each named metric.", ["name"], values)
    shares = {} if view.compute is None else view.compute.shares
    text = "The share of the volunteers' compute that went each way in the recent rounds."
    yield _labelled("compute_ratio", text, ["kind"], [([kind], round(share, 4)) for kind, share in shares.items()])
    if view.advice is not None:
        text = "The share by which `atoll run tune` would make the run learn faster."
        yield from _gauge("tuning_gain_ratio", text, view.advice.gain)


def _peer_metrics(view: MonitorView) -> Iterator[Metric]:
    kinds = Counter((peer.state, connection_of(peer.reachable, peer.is_relayed)) for peer in view.peers)
    yield _labelled("peers", "Peers that are present.", ["state", "connection"], sorted(kinds.items()))
    leaders = [([leader.peer, leader.name], leader.tokens) for leader in view.leaders]
    yield _labelled("contributed_tokens", "Credited tokens of each peer on the leaderboard.", ["peer", "name"], leaders)
    pacer = pace_setter(view)
    pacers = [([peer.peer, peer.name], 1) for peer in view.live if peer.peer == pacer]
    yield _labelled("pace_setter_info", "The node whose link sets the pace of the rounds.", ["peer", "name"], pacers)
    versions = [([version], count) for version, count in count_versions(view).items()]
    yield _labelled("peer_versions", "Present peers with each version of atoll.", ["version"], versions)


def _audit_metrics(audits: Audits) -> Iterator[Metric]:
    activity = audits.activity
    yield CounterMetricFamily("atoll_audits", "Audits that have ended with a verdict.", value=activity.audits)
    yield from _gauge("last_audit_timestamp_seconds", "Unix time of the last audit.", activity.audited_at or None)
    yield from _gauge("named_members", "Members that have kept failing their audits.", len(audits.named_at))
    yield from _gauge("removed_members", "Members that were removed for failing their audits.", len(audits.removed))


def _relay_metrics(relay: RelayRow) -> Iterator[Metric]:
    yield from _gauge("relay_reservations", "Peers that can be reached through this peer's relay.", relay.reservations)
    yield from _gauge("relay_circuits", "Open connections through the relay.", relay.circuits)
    yield from _gauge("relay_bytes_per_second", "Recent traffic of the relay.", relay.rate)
    yield from _gauge("relay_limit_bytes_per_second", "The cap on the relay's traffic.", relay.limit)


def _gauge(name: str, text: str, value: float | None) -> Iterator[Metric]:
    """Yield a gauge, unless its value is unknown."""
    if value is not None:
        yield GaugeMetricFamily(f"atoll_{name}", text, value=value)


def _labelled(name: str, text: str, labels: list[str], samples: Iterable[tuple[Sequence[str], float]]) -> Metric:
    """Return a gauge whose samples each have the values of the ``labels``, and a number."""
    family = GaugeMetricFamily(f"atoll_{name}", text, labels=labels)
    for label_values, value in samples:
        family.add_metric(label_values, value)
    return family
