"""Prepares ``atoll host --publish``, so that a missing token or a wrong name is found at the start."""

from __future__ import annotations

import contextlib
import sys

from msgspec.structs import replace

from atoll.monitoring.options import OFF
from atoll.monitoring.results.publication import EVERY_MINUTES, FILE, write_publication
from atoll.node.hub.repository import claim_repository
from atoll.node.organiser.exports.hub_upload import check_upload
from atoll.node.runtime.model_jobs.publisher import KEEP, PublishOptions, describe_storage, is_private_in, resumed
from atoll.protocol.archive.disk_needs import OBSERVER_FOLDER
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.manifest import Manifest

from .folder import HostFolder
from .options import ServerOptions


def checked(folder: HostFolder, options: ServerOptions, *, is_given: bool) -> ServerOptions:
    """Check a new value of ``--publish`` without the network. ``off`` removes it from the result, with its traces."""
    if options.publish is None:
        return options
    if options.publish == OFF:
        with contextlib.suppress(OSError):
            (folder.path / OBSERVER_FOLDER / FILE).unlink()
        return options.without_publishing()
    if options.observer is False:
        raise UsageError("--publish needs the observer; add --observer, or --publish off")
    if is_given:
        check_upload(options.publish, "--publish")
    return options


def claim(options: ServerOptions, manifest: Manifest) -> None:
    """Create the repository, which shows that the token may write there, and say how much room it needs."""
    assert options.publish is not None
    is_private = is_private_in(manifest, options.publish_private)
    claim_repository(options.publish, manifest.first.run_id.hex(), is_private=is_private)
    keep = KEEP if options.publish_keep is None else options.publish_keep
    print(describe_storage(manifest, keep), file=sys.stderr)


def announce(folder: HostFolder, options: ServerOptions, manifest: Manifest, obstacle: str) -> None:
    """Tell the page that uploads are expected, so that it raises an alert even if no observer ever tries one."""
    assert options.publish is not None
    minutes = EVERY_MINUTES if options.publish_every is None else options.publish_every
    chosen = PublishOptions(options.publish, 60 * minutes, keep=1, is_private=options.publish_private)
    observer = folder.path / OBSERVER_FOLDER
    with contextlib.suppress(OSError):
        observer.mkdir(exist_ok=True)
    write_publication(observer, replace(resumed(observer, chosen, manifest), error=obstacle))


def has_token() -> bool:
    """Return whether this process is logged in to the Hub."""
    from huggingface_hub import get_token

    return get_token() is not None
