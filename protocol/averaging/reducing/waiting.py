"""How long a reducer waits for each member, and when it goes on without one. See docs/spec/protocol.md, Reduce."""

import math
from statistics import median_low

from atoll.protocol.base import waits
from atoll.protocol.base.errors import Fault

from .partition import PartitionState


class Waiting(PartitionState):
    """The part of :class:`..reducer.Reducer` that waits for contributions, and leaves out the members that are late."""

    def _set_up(self) -> None:
        super()._set_up()
        self._spare = self._course.spare
        """The seconds for which slow members may still delay the others."""
        seconds_to_cutoff = max(self._timeouts.cutoff - self._began, 0.0)
        self._allowed_delay = min(self._silence, 0.55 * seconds_to_cutoff)
        """The total seconds for which a minority may delay the others. This is the failure timeout, but at most about
        half the remaining time for a partition that starts late (a reassigned one), or the other members' chunks would
        miss the cut-off."""
        transfer_seconds = max(seconds_to_cutoff - waits.VOTE(self._silence), 0.0) / 2
        self._chunk_allowance = transfer_seconds / max(self.part.count, 1)
        """The seconds allowed for the transfer of one chunk, which can exceed ``silence`` on a slow link. All chunks
        together get half the spare time before the cut-off, which is twice the partition's ideal transfer time."""
        self._total_delay = 0.0
        """The total seconds for which a minority has delayed the others."""

    def _missing(self, index: int) -> list[int]:
        """Return the members whose contribution to a chunk is missing."""
        return [member for member, due in self._next_due.items() if due <= index and member not in self._left_out]

    async def _wait_for_members(self, index: int) -> None:
        """Wait until each member that sends every chunk has delivered this one, or is left out."""
        since = self._transport.now()
        while missing := [member for member in self._missing(index) if member in self._delays]:
            now = self._transport.now()
            timeout = self._leave_out_overdue(missing, index, since, now)
            if all(member in self._left_out for member in missing):
                return
            await self._arrived.wait(max(timeout, waits.MOMENT(self._silence)))
            # Only a minority is charged for the wait. If most members are missing, the links are the cause.
            if 2 * len(missing) <= len(self._delays):
                delay = max(self._transport.now() - max(now, self._timeouts.stall_ended_at()), 0.0)
                self._total_delay += delay
                for member in missing:
                    self._delays[member] += delay

    def _leave_out_overdue(self, missing: list[int], index: int, since: float, now: float) -> float:
        """Leave out the ``missing`` members whose time for a chunk is up, and return the seconds until the next look.

        ``since`` is the time at which the reducer turned to that chunk.
        """
        patience = self._silence + self._chunk_allowance
        # Members are also held to a pace, because delivering each chunk just before the timeout would abort every
        # round. At most half of them are left out for that. If more are slow, the links are the cause.
        would_be_out = self._left_out.union(missing) & self._delays.keys()
        is_pace_enforced = 2 * len(would_be_out) <= len(self._delays) and not self._depends_on(missing)
        delay_limit = self._allowed_delay + self._chunk_allowance
        is_behind = is_pace_enforced and self._total_delay > delay_limit and now > self._late_at(index)
        # A member within its equal share of the allowed delay is not blamed for the total.
        delay_share = self._allowed_delay / len(self._delays)

        timeout = waits.STREAM_POLL(self._silence)
        for member in missing:
            waited = now - max(since, self._delivered_at[member], self._timeouts.stall_ended_at())
            silent_for = self._timeouts.absent_for(member)
            if silent_for == math.inf:
                self._drop(member)  # It has said that it leaves, perhaps because the round cannot commit.
            elif is_pace_enforced and self._has_proved_slow(member, now):
                self._drop(member)  # It would have been given a portion, had its link been known.
            elif waited > patience:
                self._leave_out(member, f"no chunk {index} in {patience:.1f} s")
            elif silent_for > self._silence:
                self._leave_out(member, f"nothing from it in {self._silence:.1f} s, chunk {index} is due")
            elif now > self._timeouts.cutoff:
                self._leave_out(member, f"no chunk {index} before the round's cut-off")
            elif is_behind and self._delays[member] > delay_share:
                self._leave_out(member, f"no chunk {index} in time to finish the partition")
            elif is_pace_enforced:
                # Wake exactly when all three limits are passed, or members that take turns being slow would each gain
                # extra time.
                until_behind = max(
                    delay_limit - self._total_delay, delay_share - self._delays[member], self._late_at(index) - now
                )
                timeout = min(timeout, until_behind)
            timeout = min(timeout, patience - waited, self._silence - silent_for)
        return timeout

    def _depends_on(self, missing: list[int]) -> bool:
        """Return whether the chunks have enough contributors only with these members. With too few, they stay empty."""
        if self._attester is None:
            return False
        senders = {*self._delays, self._me} - self._left_out
        with_them = [number for number, member in enumerate(self._members) if number in senders and member.weight]
        without_them = [number for number in with_them if number not in missing]
        return self._attester.is_enough(with_them) and not self._attester.is_enough(without_them)

    def _has_proved_slow(self, member: int, now: float) -> bool:
        """Return whether a member whose uplink is in doubt has used up its wait, and twice the time that most need."""
        waited = now - max(self._began, self._timeouts.stall_ended_at())
        patience = math.inf if self._members[member].upload else self._timeouts.unmeasured_wait
        if waited <= patience:
            return False
        return waited > 2 * median_low(self._seconds_needed[sender] for sender in self._delays)

    def _late_at(self, index: int) -> float:
        """Return the time at which a chunk becomes late: the allowed delay plus the transfer time up to that chunk.

        A slower member would leave the others no time for their remaining chunks.
        """
        chunks_so_far = index + 1 - self.part.first
        return self._began + self._allowed_delay + self._chunk_allowance * chunks_so_far

    async def _wait_for_slow(self, index: int) -> None:
        """Wait for the slow members' contributions to a chunk while spare time is left. Being late is not a fault."""
        while missing := self._missing(index):
            now = self._transport.now()
            # If the others were faster than planned, the portions still get the time that was planned for them.
            planned_left = self._began + self._course.window - now
            spare = self._spare
            if self._course.is_trained_through:
                # They were sending during any wait for others, so the leader does not allow for both waits.
                spare = min(spare, self._late_at(index) - now)
            until_cutoff = self._timeouts.cutoff - now
            seconds_left = min(max(spare, planned_left), until_cutoff)
            absent_for = self._timeouts.absent_for
            hopeless = [member for member in missing if seconds_left <= 0 or absent_for(member) > self._silence]
            if hopeless:
                for member in hopeless:
                    self._drop(member)
                continue
            timeout = max(seconds_left, waits.INSTANT(self._silence))
            await self._arrived.wait(min(timeout, waits.STREAM_POLL(self._silence)))
            self._spare -= self._transport.now() - now

    def _leave_out(self, member: int, reason: str) -> None:
        """Go on without a member that is late, and report it."""
        if member in self._left_out:
            return
        fault = Fault.SLOW if member in self._connected else Fault.GONE
        # A member is not blamed if it had less than the failure timeout, because the partition started late or this
        # process was stalled.
        seconds_given = self._transport.now() - max(self._began, self._timeouts.stall_ended_at())
        if max(seconds_given, self._timeouts.absent_for(member)) < self._silence:
            fault = Fault.LOCAL
        self._callbacks.on_left_out(member, reason, fault)
        self._drop(member)
