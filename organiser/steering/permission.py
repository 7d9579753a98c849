"""Gives a server the permission to tune a run, and makes a change under it (docs/spec/tuning.md)."""

import asyncio
import contextlib
import math
from collections.abc import Mapping
from decimal import ROUND_DOWN, ROUND_UP, Context
from typing import Any

from atoll.node.models.data_config import DataConfig
from atoll.node.models.module_config import is_module
from atoll.organiser.drafts.data_checks import epoch_limit
from atoll.organiser.drafts.tables import as_tables
from atoll.organiser.expiry import DAY
from atoll.protocol.base.errors import ManifestError, NetworkError, TransportError, UsageError
from atoll.protocol.phases.consenting import ask_consent
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.permission.bounds import most_tokens_left, recipe_ranges
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.tables.tuning_section import MAX_CHANGES
from atoll.protocol.rules.tables.values import MAX_SAFE_INTEGER
from atoll.protocol.status.phase_rows import settings_of
from atoll.protocol.wire.delegation import SLACK
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.ticket import format_time
from atoll.protocol.wire.transition import MAX_MESSAGE, Base, sign_proposal
from atoll.protocol.wire.transport import PeerId

from .changes import Change, revise, with_same_budget
from .following import with_recipe
from .live_run import Steering
from .proposal import Proposal
from .upgrade import check_upgraded

WITHOUT_DATE = 365 * DAY
"""The seconds for which the permission lasts in a run without a date."""
SPARE_TIME = 0.5
"""It outlasts a date by this share of the time until then, so that the date can be moved without the owner's key."""
MIN_SPARE_SECONDS = 3600
CHANGES_A_DAY = 6
FURTHER_CHANGES = 40
"""A short run, and the end of a long one, need changes more often."""
OWN_DATA_GROWTH = 16
"""The factor by which the budget may grow if the nodes bring their own data, which has no known epoch."""
POLL_EVERY = 0.5
FURTHER_PEERS = 3
"""The most peers that are given a proposal after the server's own has refused it."""


def permission_for(
    manifest: Manifest, server: str, now: float, until: float | None, epoch: int | None
) -> dict[str, Any]:
    """Return the fields of ``[tuning]``, apart from ``keep``.

    Args:
        manifest: The run's settings.
        server: The server's peer id.
        now: The Unix time.
        until: The Unix time at which the run should end, if it has a date.
        epoch: The tokens in one pass over the data, if they are known.
    """
    max_tokens = int(epoch_limit(manifest, epoch) * (epoch or 0))
    if is_module(manifest.model) or DataConfig.from_table(manifest.data).source == "private":
        max_tokens = min(OWN_DATA_GROWTH * manifest.budget.rounds * int(manifest.round_tokens), MAX_SAFE_INTEGER)
    seconds = WITHOUT_DATE
    if until is not None:
        seconds = until - now + max(SPARE_TIME * (until - now), MIN_SPARE_SECONDS)
    return {
        "server": server,
        "expires": int(now + seconds),
        "changes": min(math.ceil(CHANGES_A_DAY * seconds / DAY) + FURTHER_CHANGES, MAX_CHANGES),
        "max_tokens": max_tokens,
    }


def describe_permission(manifest: Manifest) -> str:
    """Return what the server may do, as the rest of a sentence that starts with its name."""
    permission = manifest.tuning
    text = (
        "may change the group size, the batch, the length of rounds, the codec, the overlap, the budget and, within "
        f"bounds, the recipe, up to {permission.changes} times until {format_time(permission.expires)}"
    )
    return f"{text}, but not {', '.join(permission.keep)}" if permission.keep else text


async def propose_permission(steering: Steering, *, server: str | None, until: float | None) -> Proposal:
    """Propose to let a server tune the run: by default the one that may do so now, or else the first of the address."""
    phase = await steering.look()
    check_upgraded(phase)
    manifest = phase.manifest
    if manifest.tuning_obstacle:
        raise UsageError(f"a server cannot tune a run with {manifest.tuning_obstacle}; use `atoll run set`")
    servers = steering.bootstrap()
    server = server or manifest.tuning.server or next(iter(servers), "")
    if server not in servers:
        raise UsageError(f"--server: {server[:80]!r} is not a server of this run; specify one of {', '.join(servers)}")
    epoch = None
    with contextlib.suppress(UsageError):
        epoch = await steering.proposer.epoch_tokens(manifest)
    fields = permission_for(manifest, server, steering.client.wall(), until, epoch)
    fields["max_tokens"] = max(fields["max_tokens"], manifest.tuning.max_tokens)
    proposal = await steering.set(Change(tuple(f"tuning.{key}={value}" for key, value in fields.items())))
    assert isinstance(proposal, Proposal)  # Only new data can be a mere upload.
    assert proposal.settings is not None
    proposal.notes.append(f"the server {describe_permission(proposal.settings)}")
    last = proposal.phase.transition
    if last is not None and last.time > steering.client.wall() + SLACK:
        proposal.warnings.append(f"no server can tune the run before {format_time(last.time)}, its last change's date")
    if not fields["max_tokens"]:
        proposal.warnings.append("the size of the data is unknown, so the server cannot raise the budget")
    return proposal


async def tune_as_server(
    steering: Steering, server: Signer, number: int, values: Mapping[str, Any], reason: str
) -> Phase:
    """Change the settings of the phase with this number under the server's permission, and return the next phase.

    Raises:
        ManifestError: The settings are invalid, or beyond the permission.
        NetworkError: The run has left that phase, its state is in doubt, or too few members consent.
        VersionError: The phase is outdated.
    """
    steering.is_server = True
    phase = await steering.look()
    if phase.number != number:
        raise NetworkError("the run has been changed meanwhile")
    check_upgraded(phase)
    current = phase.manifest
    known = settings_of(current)
    # These would otherwise follow the new values.
    fixed = {
        key: known[key] for key in ("round.quorum", *current.tuning.keep) if key in known and key != "budget.rounds"
    }
    settings = revise(current, fixed | dict(values))
    # This waits for silent peers, while short rounds make its answer too old for the members. The next one skips them.
    await steering.bases(None)
    bases, reached = await steering.bases(None)
    if "budget.rounds" not in values:
        settings = with_same_budget(current, settings, bases[0].head.outer_step)
    allowed = _with_allowed_recipe(phase, _within_budget(phase, settings, bases[0]), bases[0])
    proposal = Proposal(phase, "set", "running", bases, reached, allowed)
    transition = phase.next_transition(
        "set",
        bases,
        now=steering.client.wall(),
        settings=proposal.scheduled(),
        reason=reason[:MAX_MESSAGE],
        server=server.peer_id,
    )
    if not proposal.changes():
        if settings.budget.rounds > current.budget.rounds:
            raise ManifestError(
                "the permission allows no more tokens, so the run ends early; raise tuning.max_tokens with "
                "`atoll run set`"
            )
        raise ManifestError("the permission leaves nothing of this change")
    await _submit(steering, PeerId(server.peer_id), sign_proposal(transition, server), bases[0])
    ends = steering.client.transport.now() + steering.timeout
    while (newest := (await steering.client.phases(steering.timeout)).newest) is phase:
        if steering.client.transport.now() > ends:
            raise NetworkError("too few nodes have consented in time")
        await asyncio.sleep(POLL_EVERY)
    if not any(later.transition == transition for later in newest.line[phase.number + 1 :]):
        raise NetworkError("another change was made at the same time, and has won")
    return newest


def _within_budget(phase: Phase, settings: Manifest, base: Base) -> Manifest:
    """Return the settings with no more rounds than the permission allows, or with just those if it fixes the budget."""
    rules = settings.round
    tokens = most_tokens_left(phase.owners.manifest, phase.manifest, base)
    most = (base.head.outer_step + int(tokens * rules.fragments // int(rules.every))) // rules.fragments
    is_fixed = "budget.rounds" in settings.tuning.keep
    return settings.replace(budget={"rounds": most if is_fixed else min(settings.budget.rounds, most)})


def _with_allowed_recipe(phase: Phase, settings: Manifest, base: Base) -> Manifest:
    """Return the settings with the recipe that follows from them, as far as the permission allows it."""
    derived = with_recipe(phase.manifest, settings, base.head.outer_step)
    wanted = settings_of(derived)
    signed = settings_of(phase.owners.manifest)
    values = {}
    for key, (lowest, highest) in recipe_ranges(phase.owners.manifest, derived, base).items():
        value = wanted[key]
        if value != signed[key] and not lowest <= value <= highest:
            # The bound gets the three digits that the recipe's values have.
            bound, rounding = (lowest, ROUND_UP) if value < lowest else (highest, ROUND_DOWN)
            value = float(Context(prec=3, rounding=rounding).create_decimal(repr(bound)))
        values[key] = value
    return settings.replace(**as_tables(values))


async def _submit(steering: Steering, server: PeerId, proposal: bytes, base: Base) -> None:
    """Give a proposal to the server's own peer, which reaches every member, or else to another that has its base."""
    refusals = []
    others = [peer for peer in steering.holders(base) if peer != server]
    for peer in [server, *others[:FURTHER_PEERS]]:
        try:
            answer = await ask_consent(steering.client.transport, peer, proposal)
        except TransportError as error:
            refusals.append(str(error))
        else:
            if answer.signature:
                return
            refusals.append(answer.refusal)
    raise NetworkError(f"nobody has taken up the change: {'; '.join(refusals)}")
