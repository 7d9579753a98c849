"""The run and the options with which a bootstrap peer starts, and their checks."""

from dataclasses import dataclass, field
from pathlib import Path

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.rates import UNCAPPED, Caps
from atoll.protocol.base.state_folder import default_state
from atoll.protocol.libp2p.daemon.proxied import TRUSTED_PROXIES
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.signed_manifest import load_signed
from atoll.protocol.status.options import WatchOptions
from atoll.protocol.sync.files import files_beside
from atoll.protocol.wire.address import Multiaddr

from .archive import ArchiveOptions, check_folder
from .shared_port import is_shared


@dataclass(frozen=True)
class Run:
    """The run that a bootstrap peer serves."""

    manifest: Manifest
    toml: bytes
    """The manifest in the form in which it is sent to peers."""
    folder: Path
    """The state folder of this bootstrap peer."""
    files: Path | None = None
    """The folder of the files that the manifest pins."""


@dataclass(frozen=True)
class BootstrapOptions:
    run: Run
    listen: tuple[str, ...]
    announce: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    """The multiaddresses of the run's other bootstrap peers, including ``/p2p/``."""
    address_file: Path | None = None
    as_json: bool = False
    share_data: tuple[Path, ...] | None = None
    """Where the data to serve is. An empty tuple means the paths in the manifest, and None serves no data."""
    watch: WatchOptions = field(default_factory=WatchOptions)
    """The web page."""
    archive: ArchiveOptions | None = None
    """The archive's settings, or None to keep no state of the run."""
    relay_rate: float | None = None
    """The most bytes per second to relay between members, or None to relay nothing."""
    caps: Caps = UNCAPPED
    """The upload and download caps."""
    upnp: bool = False
    """Whether to have the router forward the ports."""
    trusted_proxies: int = TRUSTED_PROXIES
    """The number of reverse proxies in front of the page's port, if peers connect through it."""

    @property
    def shares_port(self) -> bool:
        """Whether peers connect through the page's port."""
        return self.watch.serves_page and is_shared(self.listen, self.announce)


def load_run(path: Path, state: Path | None = None) -> Run:
    """Read and check the manifest to serve.

    Raises:
        ManifestError: The manifest is malformed or pins no data.
        SignatureError: It is unsigned, or its signature is invalid.
        VersionError: It needs an unsupported protocol version.
    """
    manifest = load_signed(path)
    folder = state if state is not None else default_state(manifest.run_id, "bootstrap-")
    return Run(manifest, manifest.to_toml().encode(), folder, files_beside(path))


def check_options(options: BootstrapOptions) -> None:
    """Raise :class:`AtollError` for a mistake that shows before the state folder is locked."""
    for text in (*options.announce, *options.peers):
        Multiaddr.parse(text)
    for text in options.listen:
        Multiaddr.parse(text, listen=True)
    if options.run.manifest.access.admit == "earned" and options.archive is None:
        raise UsageError('with access.admit = "earned", a server must see who trains; add --archive')
    check_folder(options.run.folder, options.run.manifest)
