"""Gives a server the private link of its run."""

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.state_folder import folder_error
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.signed_manifest import load_signed
from atoll.protocol.sync.files import files_beside
from atoll.protocol.watch.first_server import give_prepared_link, note_server, withdraw_note
from atoll.protocol.watch.link_files import LinkFiles, PreparedLink
from atoll.protocol.wire.identity import load_identity
from atoll.protocol.wire.private_link import PrivateLink, new_secret

from .context import Host


def check_link_options(host: Host) -> None:
    """Refuse what contradicts a link, before a run is planned."""
    if host.given.server.invitation and (_is_asked_for(host) or host.folder.link.is_private):
        raise UsageError(
            "a run with a link publishes no invitation; leave out --invitation, or start a run with --admit ticket"
        )
    signed = host.given.call.manifest
    if signed is not None and _is_asked_for(host):  # Once the folder holds an open run, a plain restart would serve it.
        _check_tickets(load_signed(Path(signed)))


def _check_tickets(manifest: Manifest) -> None:
    if manifest.access.admit != "ticket":
        raise UsageError(
            f'this run was signed with access.admit = "{manifest.access.admit}", so no link protects it; leave out '
            "--admit link, or make a new manifest, which is private by default"
        )


def _is_asked_for(host: Host) -> bool:
    planned = host.settings.planned
    return host.given.run.admit == "link" or (planned is not None and planned.admit == "link")


def take_prepared_link(host: Host, source: Path, *, is_trial: bool) -> None:
    """Start with the link that was signed together with the manifest in ``source``."""
    if host.options.peer or host.given.call.after is not None:
        return  # A further server gets the link from the first, and the next run keeps the earlier one.
    obstacle = give_prepared_link(files_beside(source), host.folder.path, load_signed(source))
    if obstacle is not None and host.given.server.key is None:
        raise UsageError(
            f"the link of {source} {obstacle}; name the folder of the run's server with --state, or give --key to "
            "sign a new link for this server"
        )
    if is_trial and obstacle is None and host.folder.link.is_private:
        host.settings.link_source = str(files_beside(source).absolute())


def renew_note(host: Host, *, is_trial: bool) -> None:
    """Note the folder of an earlier trial again, because it may now revoke tickets. A real server stays noted."""
    if host.settings.link_source:
        note_server(Path(host.settings.link_source), host.folder.path, host.folder.peer_id())
    if not is_trial:
        host.settings.link_source = ""


@contextlib.contextmanager
def releasing_link(host: Host, manifest: Manifest) -> Iterator[None]:
    """After a trial in the block, let the manifest's link go to another server, unless anything was revoked."""
    try:
        yield
    finally:
        if host.settings.link_source:
            withdraw_note(Path(host.settings.link_source), host.folder.path, host.folder.peer_id(), manifest)


def keep_link(host: Host, manifest: Manifest, key: Path | None) -> None:
    """Sign the link of a run that is to have one. The next run gets the secret of the earlier one."""
    files = host.folder.link
    call = host.given.call
    is_prepared = call.manifest is not None and PreparedLink(files_beside(Path(call.manifest))).read(manifest)
    is_wanted = _is_asked_for(host) or (is_prepared and key is not None and not host.options.peer)
    if files.is_private or not is_wanted:
        return
    _check_tickets(manifest)
    if key is None:
        raise UsageError("only the organiser can make the run's link; give --key")
    earlier = None if call.after is None else LinkFiles(Path(call.after)).read()
    secret = new_secret() if earlier is None else earlier.secret
    link = PrivateLink.sign(secret, manifest.run_id, load_identity(key), [host.folder.peer_id()], int(time.time()))
    try:
        files.write(link)
    except OSError as error:
        raise folder_error(host.folder.path, error) from None


def may_print_link(host: Host) -> bool:
    """Return whether a person has made this call. A service gives only ``--state``, and its output is a log."""
    call = host.given.call
    names_run = not host.given.run.is_empty or any((call.manifest, call.join, call.after))
    return names_run or os.isatty(1)


def store_link(host: Host, secret: str | None, url: str | None) -> None:
    """Write the whole link into the state folder, once the page's public URL is known."""
    if secret is not None or host.folder.link.is_private:
        try:
            host.folder.link.write_text(secret, url)
        except OSError as error:
            raise folder_error(host.folder.path, error) from None
