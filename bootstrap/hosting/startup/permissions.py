"""Gives a server its permissions to anchor, pause and measure its run, while the owner's key is on the machine."""

import time
from dataclasses import replace
from pathlib import Path

from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.identity import load_identity

from ..time_zone import with_zone
from ..tuning import auto_tuning
from .context import Host


def owners_key(host: Host, manifest: Manifest) -> Path | None:
    """Return the owner's key if it is on this machine. Raises :class:`UsageError` if ``--key`` names another."""
    file = host.key_file
    is_named = host.given.server.key is not None
    if not is_named and not file.exists():
        return None
    holder = load_identity(file).peer_id
    if holder == manifest.owner:
        return file
    if is_named:
        raise UsageError(f"{file} is the key of {holder}, and the run belongs to {manifest.owner}; use that key")
    return None


def delegate(host: Host, manifest: Manifest, key: Path | None, public: Multiaddr) -> None:
    """Sign the server's permission to anchor. In a new run, it includes pausing."""
    folder = host.folder
    is_pausing = host.given.server.pause_on_divergence
    if host.is_new and is_pausing is None:
        is_pausing = True
        host.options = replace(host.options, pause_on_divergence=True)
    if host.options.peer or host.options.delegation is not None:
        return
    if key is not None:
        folder.delegate(manifest, key, str(public), is_pausing=is_pausing)
    elif is_pausing is not None and folder.is_delegated() and is_pausing != folder.may_pause(manifest):
        raise UsageError(
            "only the organiser can change whether the server may pause the run; give --key, or replace "
            f"{folder.delegation} with the output of `atoll anchor delegate`"
        )


def invite_strangers(host: Host, manifest: Manifest, key: Path | None) -> None:
    """Sign the public ticket of a run whose seats are earned. A second server shows that of the first."""
    is_wanted = manifest.access.admit == "earned" and not host.options.peer
    if is_wanted and key is not None and not host.folder.public_invitation.exists():
        host.folder.invite_strangers(manifest, key)


def set_up_tuning(host: Host, newest: Phase, key: Path | None) -> auto_tuning.TuningStatus:
    """Apply the options of automatic tuning to a run that exists."""
    settings = host.settings
    folder = host.folder
    if not host.options.peer or settings.until is not None:  # A second server leaves the date to the first.
        auto_tuning.adopt_signed_date(settings, newest.manifest)
    auto_tuning.move_date(settings, host.given.run.date)
    if settings.until is not None and settings.since is None:
        settings.since = time.time()
    if host.given.run.expected_hours is not None:
        settings.hours = with_zone(host.given.run.expected_hours)
    status = auto_tuning.TuningStatus(newest, folder.peer_id(), settings.until, host.options.auto_tune)
    if host.given.server.auto_tune and status.obstacle:
        raise auto_tuning.refusal(status.obstacle)
    if not newest.first.access.has_tickets:
        return status

    if key is not None and not host.options.peer:
        folder.invite_guest(newest.first, key)
    has_invitation = folder.guest_invitation.exists() or folder.can_invite_observer
    if status.is_active and not has_invitation:
        print_warning(
            "the server cannot tune the run until it has an invitation; start it once with --key, or save one from "
            f"`atoll ticket issue` as {folder.guest_invitation}"
        )
    return status
