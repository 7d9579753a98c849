"""Turns a server that is ready into the processes to start now, or into a service that starts them later."""

import math
import os
import time
from dataclasses import dataclass, replace
from pathlib import Path

from atoll.bootstrap.monitor.server_traffic import ServerLimits, read_limits
from atoll.node.models.data_config import DataConfig
from atoll.node.reporting.command_warnings import print_warning
from atoll.organiser.exports.hub_upload import check_upload
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.status.attendance.record import RunDate
from atoll.protocol.sync.data_pieces import LOCAL_SOURCES
from atoll.protocol.sync.file_list import split_paths
from atoll.protocol.sync.locations import adopt
from atoll.protocol.wire.address import Multiaddr, announce_addresses

from .. import notifying
from ..options import BootstrapOptions, OptionGroup, ServerOptions, local_paths
from ..server import Server
from ..services import service
from ..services.service_files import Service
from ..time_zone import with_zone
from ..tuning.tuner import Dates
from ..upgrading import Upgrader, why_outdated
from .context import Host
from .observer_setup import observer_options
from .steps import ReadyHost


@dataclass(frozen=True, kw_only=True)
class _Roles(OptionGroup):
    """The options of the bootstrap peer that a server sets itself."""

    manifest: Path
    state: Path
    notify: list[str]
    share_data: bool
    archive: bool = True
    relay: bool = True


def server_for(ready: ReadyHost) -> Server:
    """Return what :func:`..server.serve` starts."""
    host = ready.host
    summary = ready.summary
    manifest = summary.manifest
    command_line = host.command_line
    adopt(host.folder.files)  # In a container, the tuner and `atoll run` have another state home than signing had.
    observing = observer_options(host, manifest, summary.no_observer)
    # The options that came from variables are among the words, and the others are not meant for these peers.
    variables = {*command_line.variables("bootstrap"), *command_line.variables("observe")}
    dates = None
    if host.settings.until is not None:
        dates = Dates(host.settings.since or time.time(), host.settings.until)
    may_tune = host.options.auto_tune is not False
    stated = None
    if dates is not None or not host.options.peer:
        stated = RunDate(host.settings.until, host.settings.hours, may_tune=may_tune, signed=host.settings.signed_until)
    return Server(
        host.folder,
        bootstrap=_bootstrap_words(host, manifest, summary.public),
        observer=None if summary.no_observer else command_line.words("observe", observing.by_name()),
        environment={name: value for name, value in os.environ.items() if name not in variables},
        local=ready.local,
        has_tickets=manifest.access.has_tickets,
        key=summary.key,
        on_advice=None if manifest.stage_manifests else command_line.say,
        dates=dates,
        may_tune=may_tune,
        stated=stated,
        limits=_limits(host),
        traffic_words=host.options.traffic_words,
        upgrader=_upgrader(host, summary.key) if why_outdated(host.folder.newest_phase()) else None,
    )


def _upgrader(host: Host, key: Path | None) -> Upgrader:
    return Upgrader(
        key,
        copy=local_paths(host.options.data),
        knows_all_commits=host.settings.planned is not None,
        say=host.command_line.say,
        warn=print_warning,
        observer=host.folder.observer_id(),
    )


def _limits(host: Host) -> ServerLimits:
    """Return the server's budget, and the helper's share if the plan has left that to the server."""
    budget = host.options.traffic_budget.server
    share = read_limits(host.folder.path).helper_share if host.options.helper is None else None
    return ServerLimits(budget=round(budget) if math.isfinite(budget) else 0, helper_share=share)


def _bootstrap_words(host: Host, manifest: Manifest, public: Multiaddr) -> list[str]:
    options = BootstrapOptions.pick(host.options.as_served(public).by_name())
    if not host.options.is_named_by_router:
        announced = [str(public), *announce_addresses(options.announce or ())]
        options = replace(options, announce=list(dict.fromkeys(announced)))
    if not options.invitation and host.folder.public_invitation.exists():
        options = replace(options, invitation=f"@{host.folder.public_invitation}")
    source = DataConfig.from_table(manifest.data).source
    roles = _Roles(
        manifest=host.folder.manifest,
        state=host.folder.path,
        notify=notifying.stored_values(host.folder),
        share_data=source != "private",
    )
    paths = local_paths(host.options.data) if source in LOCAL_SOURCES else []
    return [*host.command_line.words("bootstrap", options.by_name() | roles.by_name()), "--", *paths]


def write_service(ready: ReadyHost) -> Service:
    """Remember the options, and write the files of the service that was asked for."""
    host = ready.host
    options = host.options
    manifest = ready.summary.manifest
    if options.publish is not None:
        check_upload(options.publish, "--publish")
    _give_old_hours_a_zone(host)
    host.remember()
    if host.given.call.service == "systemd":
        return service.write_unit(host.folder, manifest.run_id.hex())
    if host.given.call.service == "launchd":
        return service.write_server_agent(host.folder, manifest.run_id.hex())

    mounts = _mounts(options, manifest, host.folder.files)
    written = service.write_compose(host.folder, manifest.run_id.hex(), mounts, needs_login=options.publish is not None)
    if options.on_checkpoint:
        print_warning(f"the image lacks the program of --on-checkpoint; add it in {host.folder.path}/image/Dockerfile")
    return written


def _give_old_hours_a_zone(host: Host) -> None:
    """A ``host.json`` of 0.7.0 has hours without a zone. A plain start may be in a container, and leaves them so."""
    hours = with_zone(host.settings.hours)
    if hours != host.settings.hours:
        print_warning(f"the expected hours had no time zone, and are now {hours!r}; --expected-hours changes them")
        host.settings.hours = hours


def _mounts(options: ServerOptions, manifest: Manifest, pinned: Path) -> dict[Path, bool]:
    """Return the paths that a container needs besides the state folder, and whether it writes to each."""
    data = []
    config = DataConfig.from_table(manifest.data).located(pinned)
    if config.source in LOCAL_SOURCES:
        named = split_paths(config.path) + split_paths(config.val_path)
        data = local_paths(options.data) or named
    inputs = [Path(path) for path in (*data, options.delegation) if path and os.path.exists(path)]
    outputs = [Path(path).parent for path in (options.address_file, options.tensorboard) if path is not None]
    return dict.fromkeys(inputs, False) | dict.fromkeys(outputs, True)
