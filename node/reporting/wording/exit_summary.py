"""A volunteer's last lines: their total, and the command that gets the model."""

import os
import shlex
from pathlib import Path

from atoll.node.models.module_config import is_module
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.audit.records import TrackRecord
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.rules.counting.padding import fill_of
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.results.commands import EXPORT_FOLDER, export_command
from atoll.protocol.watch.credits import Credits, Tally, read_tallies
from atoll.protocol.wire.address import RunAddress

from ..events import last_event
from .lines import describe_credit


def exit_summary(
    folder: Path, phase: Phase, contributor: str, address: RunAddress, *, is_interrupted: bool
) -> list[str]:
    """Return the lines for a node that has closed its state folder, so that its credits include the last commit.

    Args:
        folder: The state folder.
        phase: The phase in which the node has ended.
        contributor: The id of the node or its box on the leaderboard.
        address: The address with which it has joined.
        is_interrupted: Whether a signal has ended it.
    """
    last_step = phase.outer_step if phase.state == "stopped" else phase.manifest.outer_steps
    held_step = _held_step(folder, phase)
    is_over = not is_interrupted or phase.state == "stopped" or held_step >= last_step
    credits = _credits(folder)
    fill = fill_of(phase.manifest.data)
    record = AuditBook.read(folder).records(phase).get(contributor)
    stages = phase.manifest.whole.stages.count
    unit = "samples" if is_module(phase.manifest.model) else "tokens"
    lines = [_describe_total(credits, contributor, stages, last_step, unit, fill, record)]
    if not is_over:
        lines.append("The same command joins the run again, and adds to that total.")
    has_trained = held_step or phase.outer_step or any(tally.outer_step for tally in credits.tallies.values())
    if not last_step or not (is_over or has_trained):
        return lines

    heading = "To get the model" if is_over else "To get the model as it is so far"
    has_weights = held_step == last_step if is_over else held_step > 0
    admit = phase.manifest.access.admit
    if has_weights and not phase.first.stage_manifests:
        source = [str(folder)]
    elif phase.manifest.access.has_tickets:  # An invitation is a secret, and this output may go to a log.
        heading += ", with your invitation"
        source = ["INVITATION"]
    else:
        source = [str(phase.address(address))]
        if admit == "list":
            source += ["--state", str(folder)]
    command = export_command(phase.manifest, shlex.join(source))
    service = os.environ.get("ATOLL_COMPOSE_SERVICE")
    if service:
        heading += ", from the folder that holds docker/"
        command = _through_compose(command, service, os.environ.get("ATOLL_COMPOSE_PROJECT", "atoll"))
    return [*lines, f"{heading}:", f"  {command}"]


def loop_exit_summary(folder: Path, contributor: str, last_step: int) -> list[str]:
    """Return the lines for a user's own training loop, which counts samples and has the model already."""
    return [_describe_total(_credits(folder), contributor, 1, last_step, "samples")]


def _through_compose(export: str, service: str, project: str) -> str:
    """Return an export for the host of docker/compose.yaml, which has neither atoll nor the container's folders.

    The container's user can write only to its volumes, so the model goes to /state first and is then copied out.
    """
    compose = shlex.join(["docker", "compose", "-p", project, "-f", "docker/compose.yaml"])
    service = shlex.quote(service)
    # Without --no-deps, a shell with other variables would recreate the bootstrap peer, perhaps for another run.
    # The container's /tmp is too small for a download of the weights.
    run = f"{compose} run --rm --no-deps -e TMPDIR=/state {service} {export} --force"
    return f"{run} && {compose} cp {service}:/state/{EXPORT_FOLDER} ."


def _held_step(folder: Path, phase: Phase) -> int:
    """Return the outer step of the folder's weights, or 0 if a change of the run may have outdated them."""
    if phase.state == "running":
        event = last_event(folder / EVENT_FILE, ["digest"])
        is_current = event.get("phase", 0) == phase.number
    else:
        event = last_event(folder / EVENT_FILE, ["checkpoint"])
        is_current = event.get("outer_step") == phase.outer_step and event.get("phase", 0) >= phase.last_rewind
    return int(event.get("outer_step", 0)) if is_current else 0


def _credits(folder: Path) -> Credits:
    """Return the newest tally of each stage. The further nodes of a box count their stages in folders of their own."""
    newest: dict[int, Tally] = {}
    for node in (folder, *sorted(folder.glob("node-[0-9]*"))):
        for stage, tally in read_tallies(node).items():
            if stage not in newest or tally.outer_step > newest[stage].outer_step:
                newest[stage] = tally
    return Credits(newest)


def _describe_total(
    credits: Credits,
    contributor: str,
    stages: int,
    last_step: int,
    unit: str = "tokens",
    fill: float = 1.0,
    record: TrackRecord | None = None,
) -> str:
    own = credits.contributors().get(contributor)
    if own is None:
        return "This node has no record of work of yours in the model."
    if record is not None and (record.is_named or record.credited(own.tokens) < own.tokens):
        kept = describe_credit(round(record.credited(own.tokens) * fill), None, unit)
        return f"You are credited with {kept}, because the audits have not found the rest of this node's work."
    tokens = round(own.tokens * fill)
    if credits.missing:
        return f"You have contributed at least {describe_credit(tokens, None, unit)}. Thank you!"
    newest = max(credits.tallies.values(), key=lambda tally: tally.outer_step)
    # A node that has rested or left does not know how much the others have trained since.
    share = min(own.tokens / (newest.tokens * stages), 1.0) if newest.outer_step >= last_step else None
    return f"You have contributed {describe_credit(tokens, share, unit)}. Thank you!"
