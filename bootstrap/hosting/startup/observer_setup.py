"""Decides whether a server runs an observer, and whether that can evaluate, answer prompts and publish."""

import contextlib
from dataclasses import replace

from atoll.node.hub.writing import PublicRepository
from atoll.node.models.data_config import DataConfig
from atoll.node.models.module_config import is_module
from atoll.node.reporting.command_warnings import print_warning
from atoll.organiser.drafts.data_checks import epoch_limit, epoch_of
from atoll.organiser.planning.audits import TRIAL
from atoll.organiser.prompts import data_paths, read_prompt_file
from atoll.protocol.base.errors import AtollError, NetworkError, UsageError
from atoll.protocol.base.host_limits import available_memory
from atoll.protocol.base.units import human_bytes
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.options import WatchOptions
from atoll.protocol.status.results.epochs import write_epoch

from .. import publishing
from ..auditing import AuditStatus
from ..options import ObserverOptions, local_paths
from ..prompting import keep_prompts
from .context import Host

_NO_DATA = "only the nodes have this run's data"


def why_no_observer(host: Host, manifest: Manifest) -> str:
    """Return why the server runs no observer, or an empty string if it runs one."""
    if host.options.observer is False:
        return "--no-observer was given"
    if not _can_validate(manifest) and not host.options.export_count:
        return _NO_DATA
    needed = host.settings.observer_memory
    free = available_memory()
    if host.options.observer is None and needed > free:
        sizes = f"about {human_bytes(needed)} of RAM, and {human_bytes(free)} are available"
        return f"the server would need {sizes}. Run `atoll observe ADDRESS` elsewhere, or add --observer"
    return ""


def audit_status(host: Host, newest: Phase, no_observer: str, *, is_trial: bool = False) -> AuditStatus:
    """Return who audits. The plan's words hold until the owner changes the run, or opens a trial to others."""
    was_opened = TRIAL in host.settings.audits and not is_trial
    planned = "" if newest.owners_count or newest.needs_upgrade or was_opened else host.settings.audits
    return AuditStatus(newest.manifest, host.folder.observer_id(), no_observer, planned, was_opened)


def claim_repository(host: Host, manifest: Manifest, no_observer: str) -> None:
    """Find out now whether ``--publish`` will work. A server that merely restarts does not depend on the Hub."""
    is_given = host.given.server != host.given.server.without_publishing()
    if not is_given or host.options.publish is None:
        return
    if no_observer:
        raise UsageError(f"--publish needs the observer, but {no_observer}")
    try:
        publishing.claim(host.options, manifest)
    except (NetworkError, PublicRepository) as error:
        if host.settings.options.publish != host.options.publish:
            raise
        print_warning(str(error))  # It has worked before, and the volunteers need the server more than the uploads.


def record_epoch(host: Host, manifest: Manifest) -> None:
    """Store the size of the data for the verdict, and the epochs that suit it, which an observer does not know."""
    if manifest.is_outdated or DataConfig.from_table(manifest.data).source in ("stdlib", "private"):
        return
    with contextlib.suppress(AtollError):
        epoch = epoch_of(manifest, host.folder.files)
        if epoch is not None:
            write_epoch(host.folder.path, manifest, epoch.tokens, epoch_limit(manifest, epoch.tokens))


def set_prompts(host: Host, manifest: Manifest, no_observer: str) -> None:
    """Hand ``--prompts`` to the observer, or warn that nobody would see the answers."""
    obstacle = no_observer
    if not WatchOptions(host.options.http).serves_page:
        obstacle = "--http is off"
    elif not no_observer and not _can_validate(manifest):
        obstacle = _NO_DATA
    prompts = None
    if host.given.call.prompts is not None:
        data = [*data_paths(manifest), *local_paths(host.options.data)]
        prompts = read_prompt_file(host.given.call.prompts, data, manifest)
    if prompts and obstacle:
        print_warning(f"--prompts has no effect, because it needs the page and an evaluating observer: {obstacle}")
    keep_prompts(host.folder, prompts, can_show=not obstacle)


def observer_options(host: Host, manifest: Manifest, no_observer: str) -> ObserverOptions:
    """Return the options of the observer, without those that it cannot serve."""
    options = ObserverOptions.pick(host.options.by_name())
    if not _can_validate(manifest):
        options = replace(options, every=0)
    if options.publish is not None and not _can_publish(host, no_observer):
        options = options.without_publishing()
    if options.publish is None:
        options = replace(options, license=None)
    return options


def _can_publish(host: Host, no_observer: str) -> bool:
    """Return whether the observer can upload. If not, the terminal and the page say why."""
    obstacle = ""
    if no_observer:
        obstacle = "the server has too little RAM for its observer"
    elif not publishing.has_token():
        obstacle = "the server has no Hugging Face token"
    if obstacle:
        print_warning(f"--publish uploads nothing, because {obstacle}; mend that, and start again")
    publishing.announce(host.folder, host.options, obstacle)
    return not obstacle


def _can_validate(manifest: Manifest) -> bool:
    return DataConfig.from_table(manifest.data).source != "private" and not is_module(manifest.model)
