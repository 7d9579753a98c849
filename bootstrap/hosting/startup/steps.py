"""The steps from the options of ``atoll host`` to a server that can start, in their order."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, replace

from atoll.node.data.apart import check_apart
from atoll.node.reporting.command_warnings import print_warning
from atoll.organiser.prompts import check_prompt_file
from atoll.protocol.archive.disk_needs import RunSize
from atoll.protocol.base.state_folder import StateFolder
from atoll.protocol.rules.signed_manifest import load_signed
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.identity import open_identity

from .. import notifying
from ..folder import HostFolder, Settings
from ..options import HostOptions, local_paths
from ..summary import Summary
from . import observer_setup, permissions, privacy
from .changed_data import check_data, warn_of_private_files
from .context import CommandLine, Host
from .new_run import create_run
from .next_run import sign_succession
from .server_checks import check_server, options_in_force
from .which_run import check_run


@dataclass(frozen=True)
class ReadyHost:
    """A server that has passed its checks. ``local`` is where this machine will reach it."""

    host: Host
    summary: Summary
    local: Multiaddr


@contextlib.contextmanager
def prepared(folder: HostFolder, given: HostOptions, command_line: CommandLine) -> Iterator[ReadyHost]:
    """Check everything, and put the run into the folder, which stays locked during the block.

    Raises:
        AtollError: The options, the folder or the machine do not suit the run.
        PlanDoesNotFit: The model does not fit the volunteers' machines.
    """
    _check_inputs(folder, given)  # Planning a new run takes long, so these mistakes are reported first.
    urls = None if given.call.notify is None else notifying.checked_urls(given.call.notify)
    with StateFolder(folder.path):
        host = _open(folder, given, command_line)
        privacy.check_link_options(host)
        peer = None if host.is_new else folder.peer_id()
        public, local = check_server(host.options, before=host.settings.options, peer=peer)
        if host.is_new:
            create_run(host, public)
        else:
            check_data(host)
            warn_of_private_files(host)
        summary = _set_up(host, public)
        if urls is not None:
            notifying.keep_urls(folder, urls)
        yield ReadyHost(host, summary, local)


def _check_inputs(folder: HostFolder, given: HostOptions) -> None:
    data = [*local_paths(given.run.data), *(given.run.val_data or ())]
    for path in data:
        check_apart(path, folder.path, "--state", folder=True)
    if given.call.prompts is not None:
        check_prompt_file(given.call.prompts, data)


def _open(folder: HostFolder, given: HostOptions, command_line: CommandLine) -> Host:
    """Combine what the folder remembers with the given options."""
    resumed = check_run(folder, given, command_line.flag)
    if resumed is not None:
        _, warning = open_identity(folder.identity)
        if warning:
            print_warning(warning)  # The later steps would otherwise create the key without a word.
    options = options_in_force(folder, given, resumed)
    return Host(folder, command_line, given, options, resumed or Settings(), is_new=resumed is None)


def _set_up(host: Host, public: Multiaddr) -> Summary:
    """Apply the options to the run in the folder."""
    manifest = load_signed(host.folder.manifest)
    host.options.recruiting.check(manifest)
    key = permissions.owners_key(host, manifest)
    privacy.keep_link(host, manifest, key)
    privacy.renew_note(host, is_trial=host.options.is_trial(public))
    sign_succession(host, manifest, key)
    permissions.delegate(host, manifest, key, public)
    permissions.invite_strangers(host, manifest, key)

    no_observer = observer_setup.why_no_observer(host, manifest)
    observer_setup.claim_repository(host, manifest, no_observer)

    newest = host.folder.newest_phase()
    tuning = permissions.set_up_tuning(host, newest, key)
    server = host.room.server_plan(RunSize.from_manifest(newest.manifest))
    observer_setup.set_prompts(host, newest.manifest, no_observer)
    observer_setup.record_epoch(host, newest.manifest)
    audits = observer_setup.audit_status(host, newest, no_observer, is_trial=host.options.is_trial(public))
    traffic = host.settings.traffic
    summary = Summary(host.folder, manifest, public, key, host.options, no_observer, server, tuning, traffic, audits)
    return replace(summary, shows_link=privacy.may_print_link(host))
