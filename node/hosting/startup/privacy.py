"""Gives a private run its link, and says what any other run shares with strangers."""

from __future__ import annotations

import os
import time
from pathlib import Path

from atoll.monitoring.options import WatchOptions
from atoll.node.lookup.hosted_links import note_folder
from atoll.node.models.config import DataConfig
from atoll.node.monitor.command_warnings import print_warning
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.state_folder import folder_error
from atoll.protocol.base.units import several
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.signed_manifest import load_signed
from atoll.protocol.sync.data_pieces import LOCAL_SOURCES
from atoll.protocol.watch.link_keeper import LinkFiles
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.identity import load_identity
from atoll.protocol.wire.private_link import PrivateLink, new_secret

from .context import Host


def check_link_options(host: Host) -> None:
    """Refuse what contradicts a link, before a run is planned."""
    if not _wants_link(host):
        return
    if not WatchOptions(host.options.http_or_default).serves_page:
        raise UsageError("a link leads to the run's page; leave out --http off, or use --admit ticket")
    if host.options.invitation:
        raise UsageError("a run with a link publishes no invitation; leave out --invitation")
    signed = host.given.call.manifest
    if signed is not None:  # Once the folder holds an open run, a plain restart would serve it.
        _check_tickets(load_signed(Path(signed)))


def _check_tickets(manifest: Manifest) -> None:
    if manifest.access.admit != "ticket":
        raise UsageError(
            '--admit link needs a manifest with access.admit = "ticket"; make a new one with `atoll manifest new '
            """--admit ticket`, or give atoll.create_run settings={"access": {"admit": "ticket"}}"""
        )


def _wants_link(host: Host) -> bool:
    planned = host.settings.planned
    return host.given.run.admit == "link" or (planned is not None and planned.admit == "link")


def keep_link(host: Host, manifest: Manifest, key: Path | None) -> None:
    """Sign the link of a run that is to have one. The next run gets the secret of the earlier one."""
    files = host.folder.link
    if _wants_link(host) and not files.is_private:
        _check_tickets(manifest)
        if key is None:
            raise UsageError("only the owner can make the run's link; give --key")
        after = host.given.call.after
        earlier = None if after is None else LinkFiles(Path(after)).read()
        secret = new_secret() if earlier is None else earlier.secret
        link = PrivateLink.sign(secret, manifest.run_id, load_identity(key), [host.folder.peer_id()], int(time.time()))
        try:
            files.write(link)
        except OSError as error:
            raise folder_error(host.folder.path, error) from None
    if files.is_private:
        note_folder(host.folder.path)


def may_print_link(host: Host) -> bool:
    """Return whether a person has made this call. A service gives only ``--state``, and its output is a log."""
    call = host.given.call
    return os.isatty(1) or host.given.run.admit == "link" or call.after is not None or call.join is not None


def store_url(host: Host, url: str | None) -> None:
    """Write the whole link into the state folder, once the page's URL is known."""
    if url and host.folder.link.is_private:
        try:
            host.folder.link.write_text(host.folder.link.read(), url)
        except OSError as error:
            raise folder_error(host.folder.path, error) from None


def warn_of_shared_files(host: Host, manifest: Manifest, public: Multiaddr) -> None:
    """Warn if strangers can download the organiser's own files. Even a local trial listens in the LAN by default."""
    data = DataConfig.from_table(manifest.data)
    if manifest.access.admit not in ("open", "earned") or data.source not in LOCAL_SOURCES:
        return
    who = "who finds this server"
    if host.options.is_trial(public):
        if all(Multiaddr.parse(text, listen=True).loopback for text in host.options.listen_addresses):
            return
        who = "in your network"
    files = several(data.count, "file") if data.count else "files"
    print_warning(f"anybody {who} can download your {files}; in a new run, --admit link keeps them among your friends")
