"""Reads a manifest that is ready to be served. This is a local check, not consensus."""

from pathlib import Path

from atoll.protocol.base.errors import ManifestError

from .manifest import Manifest


def load_signed(path: Path) -> Manifest:
    """Read a manifest, and check that it is signed and pins its data. Raises :class:`ManifestError` with the path."""
    manifest = Manifest.load(path)
    try:
        manifest.check_signature(path)
        manifest.check_data()
    except ManifestError as error:
        raise type(error)(f"{path}: {error}") from None
    return manifest
