"""Prepares ``atoll host --publish``, so that a missing token or a wrong name is found at the start."""

from __future__ import annotations

import contextlib
import sys
from typing import Any

from msgspec.structs import replace

from atoll.node.organiser.exports.hub_upload import check_upload
from atoll.node.runtime.model_jobs.publisher import KEEP, PublishOptions, describe_storage, is_private_in, resumed
from atoll.node.runtime.model_jobs.repository import claim_repository
from atoll.protocol.archive.disk_needs import OBSERVER_FOLDER
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.options import OFF
from atoll.protocol.watch.results.publication import EVERY_MINUTES, FILE, write_publication

from .folder import HostFolder


def check(folder: HostFolder, options: dict[str, Any], *, is_given: bool) -> None:
    """Check a new value of ``--publish`` without the network. ``off`` removes it from ``options``, with its traces."""
    if options.get("publish") == OFF:
        for name in [name for name in options if name.startswith("publish")]:
            del options[name]
        with contextlib.suppress(OSError):
            (folder.path / OBSERVER_FOLDER / FILE).unlink()
    elif "publish" in options and options.get("observer") is False:
        raise UsageError("--publish needs the observer; add --observer, or --publish off")
    elif is_given:
        check_upload(options["publish"], "--publish")


def claim(options: dict[str, Any], manifest: Manifest) -> None:
    """Create the repository, which shows that the token may write there, and say how much room it needs."""
    is_private = is_private_in(manifest, options.get("publish_private"))
    claim_repository(options["publish"], manifest.first.run_id.hex(), is_private=is_private)
    print(describe_storage(manifest, options.get("publish_keep", KEEP)), file=sys.stderr)


def announce(folder: HostFolder, options: dict[str, Any], manifest: Manifest, obstacle: str) -> None:
    """Tell the page that uploads are expected, so that it raises an alert even if no observer ever tries one."""
    every = 60 * options.get("publish_every", EVERY_MINUTES)
    chosen = PublishOptions(options["publish"], every, keep=1, is_private=options.get("publish_private"))
    observer = folder.path / OBSERVER_FOLDER
    with contextlib.suppress(OSError):
        observer.mkdir(exist_ok=True)
    write_publication(observer, replace(resumed(observer, chosen, manifest), error=obstacle))


def has_token() -> bool:
    """Return whether this process is logged in to the Hub."""
    from huggingface_hub import get_token

    return get_token() is not None
