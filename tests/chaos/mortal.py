"""A node that dies at a named moment of a round: ``python -m tests.chaos.mortal FOLDER NAME node …``.

It is ``atoll`` with everything that a volunteer runs, and looks, at five moments of a round, whether the folder holds
an order for it (:class:`Order`). Whoever is first to be where an order says takes it, writes down what it was
(:class:`Struck`) and sends itself SIGKILL, or SIGSTOP with all its children: from within, since a round on one machine
is over in a tenth of a second, and no signal from outside hits a phase of it.
"""

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any

import msgspec

from atoll.protocol.wire.messages import Roster

PHASES = "calling", "sealed", "reducing", "signing", "applying"
"""calling: a call has been entered, and there is no seal; its coordinator has heard of it, a member has not yet told.
sealed: the roster is there, and nothing was done with it. reducing: the first average is here, and others are not.
signing: the own vote is given, and may not have gone out. applying: the commit is in the log, and not in the state."""
ROLES = "coordinator", "reducer", "member"
"""A reducer is none that coordinates; a member is neither, since it accepts no connections."""
KILL, STOP = "kill", "stop"
ORDER = "order"


class Order(msgspec.Struct, frozen=True):
    """What is to happen next."""

    number: int
    role: str
    phase: str
    how: str
    children: dict[str, list[int]]
    """Whom it may happen to, with the processes below each."""


class Struck(msgspec.Struct, frozen=True):
    """It has happened: to whom, when (unix time), and in which round."""

    number: int
    name: str
    t: float
    round: int


class Fate:
    """Looks for orders in a folder that all nodes share."""

    def __init__(self, folder: Path, name: str) -> None:
        self._folder, self._name = folder, name

    def meet(self, phase: str, role: str, number: int) -> None:
        """This node is in that phase of round ``number``, in that role. May not return; in a worker thread too."""
        path = self._folder / ORDER
        try:
            order = msgspec.json.decode(path.read_bytes(), type=Order)
            if (order.role, order.phase) != (role, phase) or self._name not in order.children:
                return
            path.rename(self._folder / f"taken-{order.number}")  # of two reducers one takes it
        except FileNotFoundError:
            return
        struck = Struck(order.number, self._name, time.time(), number)
        path = self._folder / f"struck-{order.number}"
        path.with_suffix(".new").write_bytes(msgspec.json.encode(struck))
        path.with_suffix(".new").rename(path)
        if order.how == STOP:
            for child in order.children[self._name]:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(child, signal.SIGSTOP)
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)  # this very thread must not go on
        else:
            os.kill(os.getpid(), signal.SIGKILL)


def role_of(seal: Roster, me: int) -> str:
    """What a member of a roster is in it."""
    if seal.members[me].peer == seal.coordinator:
        return "coordinator"
    return "reducer" if any(part.reducer == me for part in seal.parts) else "member"


def instrument(fate: Fate, *, reachable: bool) -> None:
    """Have this process's protocol code look for orders on its way. Rounds for leases alone do not count.

    reachable: whether this node gets parts to reduce, which only a roster tells.
    """
    from atoll.protocol.averaging.agreement.voting import Voter
    from atoll.protocol.averaging.reducing.partition_work import PartitionWork
    from atoll.protocol.averaging.replica import Replica
    from atoll.protocol.averaging.roster_builder import Calling
    from atoll.protocol.averaging.round import Round
    from atoll.protocol.engine.matchmaking.member import RoundMember
    from atoll.protocol.engine.trigger.call_state import CallState

    likely = "reducer" if reachable else "member"

    def before(owner: type, name: str, look: Callable[..., None]) -> None:
        method = getattr(owner, name)

        @wraps(method)
        def looking(*args: Any, **named: Any) -> Any:
            look(*args, **named)
            return method(*args, **named)

        setattr(owner, name, looking)

    def after(owner: type, name: str, look: Callable[..., None]) -> None:
        method = getattr(owner, name)

        @wraps(method)
        def looking(*args: Any, **named: Any) -> Any:
            result = method(*args, **named)
            look(*args, **named)
            return result

        setattr(owner, name, looking)

    def somebody_enters(calling: Calling, *_: Any) -> None:
        if not calling.leases:
            fate.meet("calling", "coordinator", calling.round)

    def entered(member: RoundMember, *_: Any) -> None:
        call = member._call_state.awaited
        if call is not None and not call.leases:
            fate.meet("calling", likely, call.round)

    def seal_comes(call_state: CallState, sealed: Any) -> None:
        if sealed is not None and sealed.roster.parts:
            fate.meet(
                "sealed", role_of(sealed.roster, _place(sealed.roster, call_state._context.me)), sealed.roster.round
            )

    def begins(current: Round) -> None:
        if current.roster.parts and role_of(current.roster, current.me) == "coordinator":
            fate.meet("sealed", "coordinator", current.roster.round)

    def average_comes(work: PartitionWork, *_: Any) -> None:
        current = work._state
        if current.reducing:
            fate.meet("reducing", role_of(current.roster, current.me), current.roster.round)

    def vote_counts(voter: Voter, *_: Any) -> None:
        current = voter._state
        if voter.signed is not None and current.roster.parts and not current.outcome.done():
            fate.meet("signing", role_of(current.roster, current.me), current.roster.round)

    def applies(replica: Replica, body: Any, *_: Any, me: int | None = None, **__: Any) -> None:
        if me is not None and body.roster.parts:
            fate.meet("applying", role_of(body.roster, me), body.roster.round)

    after(Calling, "enter", somebody_enters)
    before(RoundMember, "_await_roster", entered)
    after(CallState, "resolve", seal_comes)
    before(Round, "run", begins)
    after(PartitionWork, "_hold", average_comes)
    before(Voter, "_count", vote_counts)
    before(Replica, "apply", applies)


def _place(seal: Roster, peer: str) -> int:
    return next(number for number, member in enumerate(seal.members) if member.peer == peer)


def main() -> None:
    """Run ``atoll`` with the arguments after the first two."""
    from atoll.__main__ import main as atoll

    folder, name, *arguments = sys.argv[1:]
    instrument(Fate(Path(folder), name), reachable="--client" not in arguments)
    atoll(arguments)


if __name__ == "__main__":
    main()
