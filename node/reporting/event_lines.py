"""Describes each of a peer's events in one line for its user."""

import re
from collections.abc import Callable, Iterable, Sequence
from itertools import zip_longest
from typing import Any

import atoll
from atoll.installation import how_to_update
from atoll.protocol.base.errors import Lack
from atoll.protocol.base.event_log import is_missing
from atoll.protocol.base.units import format_count, format_duration, human_bytes, several
from atoll.protocol.status.results.drift import DRIFT, HIGH_DRIFT
from atoll.protocol.wire.ticket import LATEST

from .divergence import describe_divergence
from .join_diagnostics import format_reasons
from .transfers import DOWNLOADS, describe_download, describe_link

RESTS = {
    "asked": "now {}: {}",
    "freed": "the device is free",
    "left": "this node is {}, and takes no part in rounds: {}",
    "over": "this node rejoins the run",
}
"""The line for each step of a ``rest`` event."""
CHANGES = {
    "pause": "paused the run at",
    "stop": "stopped the run at",
    "resume": "resumed the run at",
    "extend": "extended the run at",
    "rewind": "rewound the run to",
}
"""What the organiser has done, for each kind of ``phase`` event."""
WORKING = ("training", "averaging")
BELOW_QUORUM = "no round begins until more arrive; nodes that have samples keep training for the next round"
OFFLINE = "this node is offline"
WHILE_OFFLINE = "check its network and the server. It keeps its work, and reconnects by itself"
IF_MOVED = "unless the server has a new address; then start it again with that address, or with the run's URL"
ALONE = "such rounds are discarded if other nodes have averaged together in the meantime"
"""Explains a single-peer commit to the user, as :data:`BELOW_QUORUM` explains a missing quorum."""


def short(id: Any) -> str:
    """Abbreviate an id. Peer ids all begin alike, so they keep their end; other ids keep their beginning."""
    text = str(id or "?")
    return f"…{text[-6:]}" if text.startswith("12D3KooW") else text[:10]


def _number(event: dict[str, Any], key: str, form: str, missing: str = "-") -> str:
    value = event.get(key)
    return format(value, form) if isinstance(value, int | float) and not isinstance(value, bool) else missing


def outer_step(event: dict[str, Any], of: Any = None) -> str:
    """Format an event's outer step, such as ``outer step 3/24``. ``of`` is the run's total, if known."""
    total = f"/{of}" if isinstance(of, int) and not isinstance(of, bool) and of > 0 else ""
    return f"outer step {event.get('outer_step', '?')}{total}"


def _metric(values: dict[str, Any], name: str) -> str:
    scale = f" (0 is unchanged, above {HIGH_DRIFT:g} is high)" if name == DRIFT else ""
    return f"{name} {_number(values, name, '.5g')}{scale}"


def _fitted(event: dict[str, Any]) -> str | None:
    """Return the settings that a trainer chose for its device, or None for a CPU with the usual ones."""
    if not (event.get("memory_free") or event.get("compiled") or event.get("precision") == "bfloat16"):
        return None
    parts = [f"training on {event.get('device')} ({event.get('name')}) in {event.get('precision')}"]
    parts.append(f"micro-batch {event.get('micro_batch')}")
    is_used = {
        "chunked loss": event.get("chunked_loss"),
        "activation checkpointing": event.get("checkpointing"),
        "repeated forward passes": event.get("recompute"),
        "8-bit optimizer state": event.get("optimizer_bits") == 8,
        "CUDA graphs": event.get("graphs"),
        "compiled": event.get("compiled"),
    }
    parts += [setting for setting in is_used if is_used[setting]]
    if free := event.get("memory_free"):
        parts += [f"about {human_bytes(event.get('memory_needed') or 0)} of {human_bytes(free)}"]
    return ", ".join(parts)


def describe(event: dict[str, Any], of: Any = None) -> str | None:
    """Return the console line for an event, or None if it has none.

    Progress is shown in outer steps. A round number appears only in lines about that particular round. A
    warning for the organiser has none, because a volunteer or a user of the model cannot act on it.

    Args:
        event: The event. Use :func:`describe_progress` for ``progress`` events.
        of: The run's total number of outer steps, from the node's ``start`` event.
    """
    kind = event["event"]
    if kind in _LINES_WITH_STEP:
        return _LINES_WITH_STEP[kind](event, of)
    return _LINES[kind](event) if kind in _LINES else None


def _describe_state(event: dict[str, Any]) -> str:
    reason = event.get("reason")
    means = f"; {BELOW_QUORUM}" if below_quorum(event) else ""
    return f"now {event.get('state')}" + (f": {reason}{means}" if reason else "")


def _describe_resources(event: dict[str, Any]) -> str:
    memory, disk = (human_bytes(event.get(name) or 0) for name in ("memory", "disk"))
    where = "; the run's state is kept on disk" if event.get("offload") == "disk" else ""
    return f"this node needs about {memory} of RAM and up to {disk} of disk space{where}"


def _describe_offline(event: dict[str, Any]) -> str:
    if not event.get("reason"):
        return "this node is online again"
    if_moved = "also if the run's page shows a new address" if event.get("follows_page") else IF_MOVED
    return f"{OFFLINE}: {event['reason']}; {WHILE_OFFLINE}, {if_moved}"


def _describe_metrics(event: dict[str, Any], of: Any) -> str | None:
    values = ", ".join(_metric(event["values"], name) for name in event.get("values") or ())
    return f"{outer_step(event, of)}: {values}" if values else None


def _describe_box(event: dict[str, Any]) -> str:
    placed = zip(event.get("stages") or [], event.get("devices") or [], strict=False)
    return f"this box runs one node for each device: {', '.join(f'stage {n} on {device}' for n, device in placed)}"


def _describe_void(event: dict[str, Any]) -> str:
    reason = f" ({event['reason']})" if event.get("reason") else ""
    return f"round {event.get('round')}: aborted{reason}; each node keeps its work for the next round"


def ticket_lasts(event: dict[str, Any]) -> str | None:
    """Return how long the invitation of a ``ticket`` event still lasts, or None if it never expires, as a link's."""
    if float(event.get("expires") or 0) >= LATEST:
        return None
    days = (float(event.get("expires") or 0) - float(event.get("t") or 0)) / 86400
    return f"{days:.0f} days" if days >= 2 else f"{24 * days:.1f} hours"


def _describe_ticket(event: dict[str, Any]) -> str:
    lasts = ticket_lasts(event)
    return f"admitted with invitation {event.get('ticket')}" + (f", which expires in {lasts}" if lasts else "")


def _describe_anchor(event: dict[str, Any], of: Any) -> str:
    line = f"the organiser has signed the history up to {outer_step(event, of)}"
    if event.get("held") is None:
        return line
    return line + (
        ", which is in this node's history" if event["held"] else ", which is not in this node's history (yet)"
    )


def _describe_place(event: dict[str, Any]) -> str:
    place = f"place {event.get('place')} of {event.get('length')}" if event.get("place") else "no place in line yet"
    seconds = event.get("seconds")
    wait = f"perhaps {format_duration(max(round(seconds), 60))}" if seconds else "no estimate yet"
    return f"waiting for admission ({place}, {wait}): {event.get('reason')}. This node will start by itself"


def _describe_audit(event: dict[str, Any], of: Any) -> str | None:
    """Describe an ``audit`` event for the auditor's own terminal, the only place that shows a single failure."""
    from atoll.protocol.audit.records import CAUSES

    line = f"{outer_step(event, of)}: {short(event.get('from'))} has "
    if event.get("outcome") == "passed":
        return f"{line}passed an audit"
    if event.get("outcome") != "failed":
        return None
    line += "failed an audit"
    if event.get("test") in CAUSES:
        line += f": {CAUSES[event['test']]}"
    return f"{line}; that counts only if it keeps failing"


def _describe_audited(event: dict[str, Any]) -> str | None:
    failures = event.get("failures") or []
    if event.get("removed"):
        return None  # The node ends with an error that says it all.
    if failures:
        advice = "Test a GPU with `atoll doctor`, and then ask the organiser to pardon this node"
        return (
            f"the run's auditor has flagged this node, because its work has failed {len(failures)} audits: "
            f"{'; '.join(map(str, failures))}. It trains on, but earns no further credit. {advice}"
        )
    if event.get("claim") == "confirmed":
        return "this node is credited with all of its work again"
    if event.get("claim") == "unconfirmed":
        return (
            "this node reports far more work than the others, and the run's auditor has not found that much. It trains "
            f"on, and is credited with {_number(event, 'share', '.0%')} until audits confirm the rest. Test a GPU with "
            "`atoll doctor`, or ask the organiser for `atoll run unban`, which restores the credit"
        )
    if "share" in event:
        return (
            "the run's auditor keeps missing this node's work in its updates, so its credit is lowered to "
            f"{_number(event, 'share', '.0%')} until it passes again. Test a GPU with `atoll doctor`, and undo any "
            "overclocking"
        )
    return "this node has passed an audit: the run's auditor has found its samples in its updates"


def _describe_rest(event: dict[str, Any]) -> str:
    if event.get("state") == "finished":
        return "the run has finished without this node"
    if event.get("has_work") and event.get("step") == "freed":
        return f"{RESTS['freed']}; this node stays for the next round, to hand in its last work"
    template = RESTS.get(str(event.get("step")), "")
    return template.format(event.get("state"), event.get("detail") or event.get("reason"))


def describe_phase(event: dict[str, Any]) -> str:
    """Describe a ``phase`` event: what has happened to the run, and what this peer does about it."""
    kind, state = str(event.get("kind")), event.get("state")
    who = "server" if event.get("delegate") else "organiser"
    did = CHANGES.get(kind, "changed the run at")
    line = f"change {event.get('phase')}: the {who} has {did} {outer_step(event, event.get('rounds'))}"
    if kind == "pause" and event.get("reason"):
        line += f" ({event['reason']})"
    if changes := event.get("changes"):
        line += f", with new values of {', '.join(map(str, changes))}"
    if state in ("paused", "stopped") and kind not in ("pause", "stop"):
        line += f"; it stays {state}"
    if state == "paused":
        line += "; nodes continue by themselves when the run is resumed"
    return line


def is_outdated(version: str, needed: Any) -> bool:
    """Return whether a version of atoll is older than the one that an announcement asks for, if it asks for any."""
    found, wanted = (re.match(r"\d{1,32}(\.\d{1,32})*", str(text or "")) for text in (version, needed))
    if found is None or wanted is None:
        return False
    pairs = list(zip_longest(map(int, found[0].split(".")), map(int, wanted[0].split(".")), fillvalue=0))
    return next((own < other for own, other in pairs if own != other), False)


def describe_announcement(event: dict[str, Any]) -> str:
    """Describe an ``announcement`` event."""
    text = event.get("text")
    version = event.get("min_version")
    if not text and not version:
        return "the organiser has withdrawn the announcement"
    upgrade = ""
    if is_outdated(atoll.__version__, version):
        upgrade = f", and this is {atoll.__version__}: to upgrade it, {how_to_update()}"
    return f"the organiser announces: {text}" + (f" (nodes need atoll {version} or newer{upgrade})" if version else "")


def describe_reachable(event: dict[str, Any]) -> str:
    """Describe a ``reachable`` event, with instructions if other peers cannot connect to this node."""
    ports = " and ".join(str(port) for port in event.get("ports") or [])
    if event.get("reachable"):
        return f"others can open connections to this node, at TCP port {ports}"
    answers = event.get("answers", "?")
    if answers == 0:
        return "this node is in the server's own network, so nodes outside reach it through the run's relay"
    seen = " or ".join(event.get("seen") or ["its address"])
    through = (
        "the run's relay"
        if event.get("relayed")
        else "reachable nodes and servers, which do its share of the averaging"
    )
    if event.get("proxied"):
        return (
            "others cannot open connections to this node, because it is behind a proxy. It still takes part through "
            f"{through}, and you need not do anything"
        )
    return (
        f"others cannot open connections to this node: {answers} tried and failed at {seen}, TCP port {ports}. It "
        f"still takes part through {through}. To make it reachable, allow incoming TCP connections to that port: "
        "forward it in the router, as --upnp does, and open it in the firewall. --listen 31337 keeps the port the "
        "same at every start"
    )


def describe_unreachable(event: dict[str, Any]) -> str:
    """Describe an ``unreachable`` event: the other node, what happened at each of its addresses, and the remedies."""
    reports = [report for report in event.get("addresses") or [] if isinstance(report, dict)]
    found = "; ".join(f"{report.get('address')}: {report.get('detail')}" for report in reports)
    remedies = [remedy for remedy in dict.fromkeys(str(report.get("remedy") or "") for report in reports) if remedy]
    return (
        f"cannot reach the node {event.get('name') or '-'} ({short(event.get('from'))}), which is in the run: "
        f"{found or 'it announces no address'}. To fix this, "
        + "; ".join(
            [*remedies, "one of the two nodes must accept connections, or the server needs `atoll bootstrap --relay`"]
        )
    )


def below_quorum(event: dict[str, Any]) -> bool:
    """Return whether a ``state`` event reports too few peers for a round."""
    return is_missing(str(event.get("reason") or ""))


def describe_resync(event: dict[str, Any], of: Any = None) -> str:
    """Describe a switch to another head, and the work that was lost by it."""
    commits, averaged, dropped = (int(event.get(f"lost_{what}") or 0) for what in ("commits", "averaged", "tokens"))
    lost = []
    if commits:
        more = " or more" if event.get("lost_more") else ""
        lost.append(f"{commits}{more} rounds that the others do not have, with {averaged:,} of this node's tokens")
    elif event.get("lost_more"):
        lost.append("rounds that the others do not have")
    if dropped:
        lost.append(f"{dropped:,} tokens that this node had not contributed yet")
    if event.get("left_round") == 0:
        did = "fetched the state of the others"
    elif commits or event.get("lost_more"):
        did = "continues from the model of the others"
    else:
        did = "caught up with the others"
    return f"{outer_step(event, of)}: {did}" + (f"; lost: {' and '.join(lost)}" if lost else "")


def _describe_commit(event: dict[str, Any], of: Any) -> str:
    from atoll.protocol.rules.shares import LIMITS

    members = event.get("members") or []
    who = f"{len(members)} member{'' if len(members) == 1 else 's'}"
    took_part = event.get("took_part", True)
    if not event.get("averaged", event.get("outer_step") != 0):
        # The commit only grants leases, as the first one of a run or of a new peer does.
        later = "" if took_part else " (caught up)"
        alone = "; alone, no other peer is here" if event.get("lone") and took_part else ""
        return f"round {event.get('round')}: hands out samples to {who}, no outer step{later}{alone}"
    alone = f"; alone, nobody else took part: {ALONE}" if event.get("lone") else ""
    if not took_part:
        return (
            f"round {event.get('round')}: caught up with {outer_step(event, of)}, averaged by {who} without this node"
            f"{alone}"
        )
    counted = ""
    if event.get("counted") is not None:
        counted = f"; {_number(event, 'counted', '.0%')} of this node's work counts"
        if limit := LIMITS.get(str(event.get("limit"))):
            counted += f" ({limit})"
    return (
        f"round {event.get('round')}: committed {outer_step(event, of)} with {who} "
        f"in {_number(event, 'seconds', '.1f')} s{alone}{counted}"
    )


def describe_progress(event: dict[str, Any], of: Any = None, unit: str = "tokens") -> str:
    """Describe a ``progress`` event in one short line. ``unit`` is what the run counts."""
    if event.get("state") in ("paused", "standing by", *Lack) and not event.get("steps") and event.get("loss") is None:
        return f"{event['state']}: last heard of {outer_step(event, of)}" + _credit(event, unit)
    skipped = f", {event['skipped']} steps skipped (gradient not finite)" if event.get("skipped") else ""
    return (
        f"{event.get('state', '?')}: {outer_step(event, of)}, step {event.get('steps', 0)}, "
        f"loss {_number(event, 'loss', '.3f')}, {_number(event, 'tokens_per_s', ',.0f')} {unit}/s{skipped}, "
        f"out {human_bytes(event.get('bytes_sent') or 0)}, in {human_bytes(event.get('bytes_received') or 0)}, "
        + (several(peers, "peer") if isinstance(peers := event.get("peers"), int) else "? peers")
        + _credit(event, unit)
    )


def box_progress(events: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Combine the newest ``progress`` events of a box's nodes into one, with the state of one that works."""
    by_stage: dict[Any, list[dict[str, Any]]] = {}
    for event in events:
        by_stage.setdefault(event.get("stage"), []).append(event)

    def total(name: str, nodes: Iterable[dict[str, Any]]) -> float:
        return sum(event.get(name) or 0 for event in nodes)

    # The line shows the state and the loss of a node that works, and that has a loss, if there is one.
    shown = min(events, key=lambda event: (event["state"] not in WORKING, event.get("loss") is None))
    one_per_stage = [nodes[0] for nodes in by_stage.values()]
    return shown | {
        "outer_step": min(event["outer_step"] for event in events),
        # Each token passes through every stage, so the speeds add up only within a stage.
        "tokens_per_s": max(total("tokens_per_s", nodes) for nodes in by_stage.values()),
        "bytes_sent": total("bytes_sent", events),
        "bytes_received": total("bytes_received", events),
        # Every node of a stage reports the credit of the whole box.
        "credited": total("credited", one_per_stage),
        "share": total("share", one_per_stage),
    }


def _credit(event: dict[str, Any], unit: str) -> str:
    """Return the part of the progress line about the node's own tokens and the end of the run."""
    parts = []
    if tokens := event.get("credited"):
        share = 100 * (event.get("share") or 0)
        parts.append(f"contributed {format_count(tokens)} {unit} ({share:.{0 if share >= 10 else 2}f} % of all so far)")
    if (eta := event.get("eta")) is not None:
        parts.append(f"the run ends in about {format_duration(max(round(eta), 1))}")
    return "".join(f"; {part}" for part in parts)


def describe_use(event: dict[str, Any]) -> str:
    """Describe how the trainer spent its time, or return "" if the ``progress`` event does not say."""
    try:
        seconds = [float(event[name]) for name in ("trained", "held", "waited")]
    except KeyError, TypeError, ValueError:
        return ""
    if (total := sum(seconds)) <= 0:
        return ""
    trained, held, waited = (f"{100 * part / total:.0f} %" for part in seconds)
    return f"of {total:.0f} s: {trained} training, {held} paused for rounds, {waited} without samples"


_LINES: dict[str, Callable[[dict[str, Any]], str | None]] = {
    # Starting and ending
    "looking": lambda event: (
        f"looking for run {short(event.get('run'))} at {', '.join(map(str, event.get('at') or [])) or '?'}"
    ),
    "unreached": lambda event: format_reasons(event.get("reasons") or {}),
    "start": lambda event: (
        f"{event.get('name') or 'node'} starts: peer {event.get('peer')}, run {short(event.get('run'))}, "
        f"device {event.get('device', '?')}"
    ),
    "resources": _describe_resources,
    "web": lambda event: f"watch the run at {event.get('url')}",
    "state": _describe_state,
    "rest": _describe_rest,
    "next_run": lambda event: (
        f"following the organiser to run {str(event.get('run'))[:12]}; the files of run {str(event.get('left'))[:12]} "
        "have been removed from the state folder"
    ),
    "warning": lambda event: None if event.get("for_organiser") else f"warning: {event.get('message')}",
    "exit": lambda event: f"exiting: {event.get('reason') or 'done'}",
    # The network
    **dict.fromkeys(DOWNLOADS, describe_download),
    "link": describe_link,
    "offline": _describe_offline,
    "reachable": describe_reachable,
    "unreachable": describe_unreachable,
    # The trainer
    "trainer": _fitted,
    "capturing": lambda _: "the trainer is checking its passes and capturing them as CUDA graphs",
    "compiling": lambda event: (
        "the trainer is compiling the model, which takes minutes the first time; --no-compile skips that"
    ),
    "compiled": lambda event: (
        f"the model now trains compiled, and a pass is {_number(event, 'speedup', '.2f')} times as fast"
    ),
    "reading": lambda event: f"the trainer is reading {_number(event, 'bytes', '.3g')} bytes of text before it starts",
    "island": lambda event: str(event.get("message")),
    "ended": lambda event: (
        f"the trainer {'hung' if event.get('hung') else 'exited'} and is being restarted; lost: "
        f"{event.get('lost_steps', '?')} inner steps ({event.get('lost_tokens', '?')} tokens), "
        f"{event.get('lost_units', '?')} samples"
    ),
    "diverged": describe_divergence,
    # Stages
    "stage": lambda event: (
        f"this node holds stage {event.get('stage')} of the stages 0 to {int(event.get('stages') or 1) - 1}, with "
        f"{_number(event, 'parameters', ',')} parameters"
    ),
    "box": _describe_box,
    "lane": lambda event: f"in a lane: {' > '.join(map(short, event.get('members') or []))}",
    "lane_broken": lambda event: (
        f"the lane has lost {short(event.get('from'))} ({event.get('reason')}); forming a new one"
    ),
    "no_lane": lambda event: f"not in a lane: {event.get('reason')}",
    # Rounds
    "seal": lambda event: (
        f"round {event.get('round')}: in a group of {len(event.get('members') or [])}, "
        f"led by {short(event.get('coordinator'))}, deadline {_number(event, 'deadline', '.0f')} s"
    ),
    "helped": lambda event: (
        f"round {event.get('round')}: averaged {_number(event, 'share', '.0%')} for {event.get('members')} nodes"
    ),
    "void": _describe_void,
    "lie": lambda event: (
        f"round {event.get('round')}: {short(event.get('from'))} has sent a false average: {event.get('reason')}"
    ),
    # Admission and the organiser
    "refused": lambda event: (
        f"refused {short(event.get('from'))} ({event.get('fault', 'hostile')}): {event.get('reason')}"
    ),
    "queued": _describe_place,
    "seat": lambda event: (
        f"{short(event.get('from'))} {'is admitted' if event.get('held') else 'must wait again'}: {event.get('reason')}"
    ),
    "ticket": _describe_ticket,
    "audited": _describe_audited,
    "phase": describe_phase,
    "announcement": describe_announcement,
}
"""The line for each kind of event."""

_LINES_WITH_STEP: dict[str, Callable[[dict[str, Any], Any], str | None]] = {
    "resumed": lambda event, of: f"resuming from {outer_step(event, of)} in the state folder",
    "commit": _describe_commit,
    "resync": describe_resync,
    "published": lambda event, of: f"{outer_step(event, of)}: uploaded to {event.get('url')}",
    "metrics": _describe_metrics,
    "evaluation": lambda event, of: f"{outer_step(event, of)}: held-out loss {_number(event, 'val_loss', '.4f')}",
    "recovered": lambda event, of: f"{outer_step(event, of)}: training has recovered from its divergence",
    "audit": _describe_audit,
    "anchor": _describe_anchor,
}
"""The same for lines that also need the run's total number of outer steps."""
