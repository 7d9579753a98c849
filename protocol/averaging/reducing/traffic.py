"""Counts the bytes of one round's reduce streams, from which a peer learns the rates of its link."""

from collections.abc import Iterator
from contextlib import contextmanager

from atoll.protocol.averaging.round_state import RoundState
from atoll.protocol.codecs import averages_codec
from atoll.protocol.membership.bandwidth import Account
from atoll.protocol.wire.transport import Stream


class Traffic:
    """The bytes that one round has sent and received."""

    def __init__(self, state: RoundState) -> None:
        self._state = state
        self._messenger = state.services.messenger
        self._of_all_rounds = state.services.carried
        self._before = self._of_all_rounds() if self._of_all_rounds is not None else (0, 0)
        self._final_account: Account | None = None
        """The :meth:`account` at the moment when the last average arrived."""
        self._streams: dict[int, Stream] = {}
        """The open streams, by their ``id``."""
        self._sent = 0
        self._received = 0
        """The bytes of the streams that are no longer open."""

    @contextmanager
    def counting(self, stream: Stream) -> Iterator[None]:
        """Count a stream's bytes as this round's traffic, and as signs of life."""
        self._messenger.watch(stream)
        self._streams[id(stream)] = stream
        try:
            yield
        finally:
            self._messenger.unwatch(stream)
            del self._streams[id(stream)]
            self._sent += stream.bytes_sent
            self._received += stream.bytes_received

    def own(self) -> tuple[int, int]:
        """Return the bytes sent and received for this round so far."""
        streams = self._streams.values()
        return (
            self._sent + sum(stream.bytes_sent for stream in streams),
            self._received + sum(stream.bytes_received for stream in streams),
        )

    def _on_link(self) -> tuple[int, int]:
        """Return the same for all rounds that have shared the link since this one began."""
        if self._of_all_rounds is None:
            return self.own()
        sent, received = self._of_all_rounds()
        sent_before, received_before = self._before
        return sent - sent_before, received - received_before

    def measure_download(self) -> None:
        """Tell the link meter how many bytes have arrived by now."""
        _, received = self.own()
        self._state.meter.received(received, self._state.now() - self._state.started)

    def note_average(self) -> None:
        """Take the measurements that are due when an average has arrived."""
        if self._state.is_paced:
            self.measure_download()
        if not self._state.reducing:
            self._final_account = self.account()

    def account(self) -> Account:
        """Return the traffic on this peer's link until the last average arrived, or until now if one is missing."""
        state = self._state
        if self._final_account is not None:
            return self._final_account
        contribution, average = self.mean_chunk_sizes()
        sent, received = self._on_link()
        # If other rounds in flight have moved as many bytes on this link as this one, the load is 2.
        own_bytes = max(sum(self.own()), 1)
        load = max((sent + received) / own_bytes, 1.0)
        return Account(
            state.roster,
            state.me,
            contribution,
            average,
            seconds=state.now() - state.started,
            sent=sent,
            received=received,
            whole=bool(state.averages.chunks) and not state.reducing,
            load=load,
        )

    def mean_chunk_sizes(self) -> tuple[float, float]:
        """Return the mean bytes of an encoded chunk in a contribution and in the average."""
        state = self._state
        layout = state.wire
        codec = state.services.replica.codec
        averages = averages_codec(codec.name)
        contributors = sum(member.weight > 0 for member in state.roster.members)
        contribution = sum(layout.payload_sizes(codec)) / layout.count
        average = sum(own.average_size(size, contributors) for own, size in layout.coded(averages)) / layout.count
        arrived_sizes = [len(state.averages.held[digest]) for digest in state.averages.chunks if digest is not None]
        if arrived_sizes and not averages.fixed:
            # The size of such an average depends on its values, so measure those that have arrived.
            average = sum(arrived_sizes) / len(arrived_sizes)
        return contribution, average
