"""Prepares ``atoll host --publish``, so that a missing token or a wrong name is found at the start."""

import contextlib
import sys

from msgspec.structs import replace

from atoll.bootstrap.monitor.publication import EVERY_MINUTES, FILE, read_publication, write_publication
from atoll.bootstrap.observer.publisher import KEEP, PublishOptions, describe_storage, resumed
from atoll.node.hub.repository import claim_repository
from atoll.node.reporting.command_warnings import print_warning
from atoll.organiser.exports.hub_upload import check_upload
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.private_files import make_private_folder
from atoll.protocol.base.state_folder import OBSERVER_FOLDER
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.status.options import OFF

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
    claim_repository(options.publish, manifest.first.run_id.hex(), is_private=_is_private(options))
    keep = KEEP if options.publish_keep is None else options.publish_keep
    print(describe_storage(manifest, keep), file=sys.stderr)


def announce(folder: HostFolder, options: ServerOptions, obstacle: str) -> None:
    """Tell the page that uploads are expected, so that it raises an alert even if no observer ever tries one."""
    assert options.publish is not None
    minutes = EVERY_MINUTES if options.publish_every is None else options.publish_every
    chosen = PublishOptions(options.publish, 60 * minutes, keep=1, is_private=_is_private(options))
    observer = folder.path / OBSERVER_FOLDER
    with contextlib.suppress(OSError):
        make_private_folder(observer)
    earlier = read_publication(observer)
    was_public = earlier is not None and earlier.repository == options.publish and not earlier.is_private
    if was_public and options.publish_private is None:
        print_warning(
            f"--publish uploads nothing more to {options.publish} while that repository is public; start again with "
            "--publish-public to let anybody download the model, or make the repository private on the Hub"
        )
    write_publication(observer, replace(resumed(observer, chosen), error=obstacle))


def _is_private(options: ServerOptions) -> bool:
    return options.publish_private is not False


def has_token() -> bool:
    """Return whether this process is logged in to the Hub."""
    from huggingface_hub import get_token

    return get_token() is not None
