"""Implements ``atoll run audit``: shows a run's audits, names the auditor, and gives or withdraws its powers."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from atoll.node.lookup.audit_state import (
    describe_named,
    describe_short,
    fetch_book,
    named_peers,
    named_rows,
    short_rows,
)
from atoll.node.lookup.run_client import RunClient
from atoll.node.lookup.snapshot import TRAINERS
from atoll.organiser.owners_identity import link_identity, reads_as_owner
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.base.printable import printable
from atoll.protocol.base.units import format_duration, several
from atoll.protocol.membership.names import fetch_names
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import load_identity

from .bans import KEY, PATIENCE, find_peer, label_of
from .changes import Change
from .live_run import Steering
from .proposal import Proposal, Withdrawal
from .upgrade import check_upgraded
from .withdrawal import withdrawal_of

COMMAND = f"atoll run audit ADDRESS {KEY}"


async def propose_audits(
    steering: Steering, *, auditor: str | None = None, remove: bool | None = None, off: bool = False
) -> Proposal:
    """Propose another auditor or permission. It raises like :class:`Steering`.

    Args:
        steering: The run.
        auditor: The name or id of the peer that is to audit.
        remove: Whether members that keep failing are to be removed.
        off: Whether the run is to have no auditor.
    """
    phase = await steering.look()
    check_upgraded(phase)
    present = phase.manifest.audit
    if auditor is not None or remove:
        _check_possible(phase.manifest)
    names = await fetch_names(steering.client.transport, steering.bootstrap(), PATIENCE)
    names |= {record.peer: printable(record.name) for record in steering.records}
    values: dict[str, str | bool] = {} if remove is None else {"remove": remove}
    if auditor is not None:
        values["auditor"] = _find_auditor(steering, phase, auditor, names)
    elif off:
        values["auditor"] = ""
    values = {key: value for key, value in values.items() if getattr(present, key) != value}
    if not values:
        raise UsageError("the run has these settings already; without options, `atoll run audit` shows them")

    # A stolen auditor loses a power by anything but a first auditor or the permission.
    if values.get("remove") is False or (present.auditor and "auditor" in values):
        return await _propose_withdrawal(steering, values, names)
    proposal = await steering.set(Change(tuple(f"audit.{key}={value}" for key, value in values.items())))
    assert isinstance(proposal, Proposal)  # Only new data can be a mere upload.
    await _explain(steering, proposal, names)
    return proposal


def _check_possible(manifest: Manifest) -> None:
    if manifest.audit_obstacle:
        raise UsageError(f"a run with {manifest.audit_obstacle} cannot be audited; `atoll run ban` removes a node")


def _find_auditor(steering: Steering, phase: Phase, text: str, names: Mapping[str, str]) -> str:
    peer = find_peer(text, names, "`atoll status` shows the run's nodes")
    if peer in steering.bootstrap():
        raise UsageError(
            f"{label_of(peer, names)} is a server, which cannot train; appoint a node or an observer. `atoll host "
            "--verbose` prints the id of the server's observer"
        )
    if not phase.manifest.admits(peer):
        raise UsageError(
            f"{label_of(peer, names)} is banned or not in access.peers; admit it first, or appoint another"
        )
    return peer


async def _propose_withdrawal(
    steering: Steering, values: Mapping[str, str | bool], names: Mapping[str, str]
) -> Withdrawal:
    """Propose a change that the servers and the auditor cannot prevent, not even by removing all honest members."""
    steering.hears_removed = not steering.phase.manifest.replace(audit=values).removes_failed
    phase = await steering.look()
    suspects = {*steering.bootstrap(), phase.manifest.audit.auditor}
    # A node of the organiser's may be needed to confirm the state, and has no more say in that than any other.
    suspects -= {record.peer for record in steering.records if record.state in TRAINERS} - {*steering.bootstrap()}
    again = partial(_propose_withdrawal, steering, values, names)
    withdrawal = await withdrawal_of(steering, {"audit": values}, suspects, again)
    await _explain(steering, withdrawal, names)
    return withdrawal


async def _explain(steering: Steering, proposal: Proposal, names: Mapping[str, str]) -> None:
    """Say what follows from the new settings."""
    before = proposal.phase.manifest
    after = proposal.settings
    assert after is not None
    auditor = after.audit.auditor
    proposal.fields |= {"action": "audit", "auditor": auditor or None, "removes": after.removes_failed}
    proposal.notes.append(_describe_rules(after, names))
    if auditor and auditor != before.audit.auditor:
        proposal.warnings.append(
            f"you must trust the machine of {label_of(auditor, names)}, because it can flag any "
            f"node{' and remove it' if after.removes_failed else ''}. Anybody can choose a name, so check the id"
        )
        if not any(record.peer == auditor for record in steering.records):
            proposal.warnings.append("that auditor is not present, and nobody is audited until it is")
        if any(record.peer == auditor and record.state in TRAINERS for record in steering.records):
            proposal.notes.append("a node audits on one CPU thread, with a second copy of the model in its RAM")

    named = named_peers(await steering.audit_book() or AuditBook(), proposal.phase)
    members = several(len(named), "flagged node")
    if named and after.removes_failed and not before.removes_failed:
        proposal.notes.append(f"this removes {members}; `atoll run bans` lists them")
    elif named and not auditor and after.access.admit == "earned":
        proposal.notes.append(
            f"of {members}, those with an invitation can join again. Strangers stay out until `atoll run unban` "
            "pardons them, which also restores a node's credit"
        )
    elif named and before.removes_failed and not after.removes_failed:
        proposal.notes.append(f"{members} can join again; `atoll run unban` also restores their credit")
    elif named and auditor != before.audit.auditor:
        proposal.notes.append(f"the findings about {members} stay; `atoll run unban` pardons them")


def _describe_rules(manifest: Manifest, names: Mapping[str, str]) -> str:
    audit = manifest.audit
    if manifest.audit_obstacle:
        return f"nobody audits, and a run with {manifest.audit_obstacle} cannot be audited"
    if not audit.auditor:
        return f"nobody audits; `{COMMAND} --auditor NAME` appoints a machine that you trust"
    if manifest.removes_failed:
        outcome = "flagged and removed"
    elif manifest.access.admit == "list":
        outcome = "only flagged, because the run has an access list"
    else:
        outcome = f"only flagged; `{COMMAND} --remove` removes them too"
    rules = f"{label_of(audit.auditor, names)} audits. Nodes that keep failing are {outcome}"
    if manifest.access.admit == "open":
        return rules
    return f"{rules}. Unless it states false samples, an invited node only loses credit"


async def read_audits(text: str, folder: Path, timeout: float, *, quiet: bool, key: Path | None) -> dict[str, Any]:
    """Return :func:`audits_of` a run. The owner's ``key`` opens one with tickets or an access list."""
    address = RunAddress.parse(text)
    owner = None if key is None else load_identity(key)
    client = await RunClient.open(address, folder, timeout, quiet=quiet, shows_ticket=False)
    try:
        if address.invitation is None:
            client.key = owner  # A private run asks for a ticket before it gives its manifest.
        if owner is not None and owner.peer_id != (await client.manifest(timeout)).owner:
            owner = client.key = None  # The default key may be that of another run.
        if owner is not None or address.invitation is not None:
            await client.show_ticket(owner, timeout)
        manifest = (await client.phases(timeout)).newest.manifest
        if key is None or owner is None or not reads_as_owner(manifest, address):
            return await audits_of(client, address, timeout)
    finally:
        await client.close()
    client = await RunClient.open(address, link_identity(folder / "owner", key), timeout, quiet=quiet, owner=owner)
    try:
        return await audits_of(client, address, timeout)
    finally:
        await client.close()


async def audits_of(client: RunClient, address: RunAddress, timeout: float) -> dict[str, Any]:
    """Return the fields of ``atoll run audit --json``. Raises :class:`NetworkError` if no server answers."""
    phase = (await client.phases(timeout)).newest
    manifest = phase.manifest
    book = await fetch_book(client, phase, address.peer_ids)
    if book is None:
        raise NetworkError("no server told what the audits have found; check that the server is up")
    names = await fetch_names(client.transport, address.peer_ids, min(timeout, PATIENCE))
    activity = book.activity(phase)
    active_at = book.active_at(phase)
    return {
        "run_id": address.run_id.hex(),
        "auditor": manifest.audit.auditor or None,
        "remove": manifest.audit.remove,
        "removes": manifest.removes_failed,
        "rules": _describe_rules(manifest, names),
        "audits": activity.audits,
        "skipped": activity.skipped,
        "seconds": activity.seconds,
        "obstacle": printable(activity.obstacle) or None,
        "reported_ago": None if active_at is None else max(client.wall() - active_at, 0.0),
        "named": named_rows(book, phase, names),
        "short": short_rows(book, phase, names),
    }


def describe_audits(fields: dict[str, Any]) -> list[str]:
    """Return the result of :func:`audits_of` as lines of text."""
    lines = [fields["rules"]]
    if fields["reported_ago"] is not None:
        last = f", the last in {format_duration(fields['seconds'])}" if fields["seconds"] else ""
        lines.append(
            f"{several(fields['audits'], 'audit')} with a verdict and {fields['skipped']} that only added evidence"
            f"{last}; reported {format_duration(fields['reported_ago'])} ago"
        )
    elif fields["auditor"]:
        lines.append(
            "it has not reported yet, or you may not read its reports; unless the run is open, give the owner's --key"
        )
    if fields["obstacle"] and fields["auditor"]:
        lines.append(f"its last attempt has failed: {fields['obstacle']}")
    return lines + describe_named(fields["named"]) + describe_short(fields.get("short", []))
