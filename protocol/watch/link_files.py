"""The files of a run's private link, in a server's state folder and beside a signed manifest."""

import contextlib
import os
from pathlib import Path

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import AtollError, PeerMisbehaved
from atoll.protocol.base.private_files import make_private_folder
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Ed25519Signer, Signer
from atoll.protocol.wire.messages import decode, encode
from atoll.protocol.wire.private_link import PrivateLink, is_secret, new_secret, split_link, with_secret

from .about import Recruiting

MAX_BYTES = 4096
SERVER_FOLDER = "server"
"""The folder in ``run.files`` that holds what the run's first server starts with. It is never served."""


class LinkFiles:
    """The link in a server's state folder. Only the server's user can read the files."""

    def __init__(self, folder: Path) -> None:
        self.record = folder / "link.ticket"
        """Holds the :class:`PrivateLink`. While it exists, even empty or damaged, the page is private."""
        self.page_key = folder / "page.key"
        """In a closed run without that record, holds the secret of a link that only opens the page."""
        self.text = folder / "link"
        """Holds either link as the organiser passes it on."""
        self.invitation = folder / "invitation"
        """Holds the run's address with the link's ticket, for volunteers who cannot reach the page."""

    @property
    def is_private(self) -> bool:
        """Whether the run is one by link."""
        return os.path.lexists(self.record)

    def read(self) -> PrivateLink | None:
        try:
            return decode(_start_of(self.record), PrivateLink)
        except OSError, PeerMisbehaved:
            return None

    def url(self) -> str:
        """Return the page's URL without the secret, or an empty string."""
        try:
            return split_link(_start_of(self.text).decode().strip())[0]
        except OSError, ValueError, AtollError:
            return ""

    def stored_secret(self) -> str | None:
        """Return the secret of the run's link, or else that of the page's."""
        if self.is_private:
            link = self.read()
            return None if link is None else link.secret
        with contextlib.suppress(OSError, ValueError):
            secret = _start_of(self.page_key).decode().strip()
            if is_secret(secret):
                return secret
        return None

    def page_secret(self, manifest: Manifest, shown: Recruiting, url: str | None = None) -> str | None:
        """Return the secret that opens the page, or None if the page is public or the run's link is lost.

        A closed run without a link gets a secret of its own, which needs no signature, because it admits no node.

        Args:
            manifest: The settings in force.
            shown: What the organiser publishes on the page.
            url: The page's URL for :attr:`text`, unless that has one.
        """
        if self.is_private:
            return self.stored_secret()
        if manifest.access.admit not in ("ticket", "list") or shown.invitation:
            return None
        secret = self.stored_secret()
        if secret is None:
            secret = new_secret()
            with contextlib.suppress(OSError):  # Nobody learns the secret then, and the page stays shut.
                replace_file(self.page_key, f"{secret}\n".encode(), durable=True)
                self.write_text(secret, self.url() or url)
        return secret

    def write(self, link: PrivateLink | None) -> None:
        """Store a link, or that there is none. Raises :class:`OSError`."""
        replace_file(self.record, b"" if link is None else encode(link), durable=True)
        self.write_text(None if link is None else link.secret, self.url())

    def write_text(self, secret: str | None, url: str | None) -> None:
        """Store the whole link, or remove it if there is no page. Raises :class:`OSError`."""
        if not url:
            self.text.unlink(missing_ok=True)
            return
        text = url if secret is None else with_secret(url, secret)
        replace_file(self.text, f"{text}\n".encode(), durable=True)


class PreparedLink:
    """A link that was signed together with a manifest, so that its server never needs the owner's key.

    A ticket names the servers that may admit nodes with it, so the first server's identity is made in advance too.
    """

    def __init__(self, run_files: Path) -> None:
        self.folder = run_files / SERVER_FOLDER
        self.identity = self.folder / "identity.key"
        self._files = LinkFiles(self.folder)

    @property
    def exists(self) -> bool:
        return self._files.is_private

    def read(self, manifest: Manifest) -> PrivateLink | None:
        link = self._files.read()
        return link if link is not None and link.is_genuine(manifest.run_id, manifest.owner) else None

    def sign(self, manifest: Manifest, owner: Signer, now: int) -> None:
        """Make the link at the Unix time ``now``, unless this very run has one. Raises :class:`OSError`."""
        if self.read(manifest) is not None:
            return
        server = Ed25519Signer.generate()
        make_private_folder(self.folder)
        replace_file(self.identity, server.marshal(), durable=True)
        self._files.write(PrivateLink.sign(new_secret(), manifest.run_id, owner, [server.peer_id], now))

    def remove(self) -> None:
        """Raises :class:`OSError`."""
        for file in (self._files.record, self.identity):
            file.unlink(missing_ok=True)


def _start_of(file: Path) -> bytes:
    with file.open("rb") as stream:
        return stream.read(MAX_BYTES)
