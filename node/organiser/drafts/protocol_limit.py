"""Applies ``--protocol N`` or ``--set protocol=N`` to a draft, so that older nodes can join its run.

A default that the limit rules out is left out, and a setting that the user has given is refused. Which version a
setting needs is declared with it, so other modules ask about settings and compare no version numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.versions import (
    FILES_PROTOCOL,
    NEWEST_PROTOCOL,
    PADDING_PROTOCOL,
    PROTOCOL,
    version_of,
)

KEY = "protocol"


@dataclass(frozen=True)
class ProtocolLimit:
    """The highest protocol version that a new run may need.

    Args:
        version: That version.
        is_exact: Whether the run gets it even if a lower one would do, as ``--set`` asks.
    """

    version: int = NEWEST_PROTOCOL
    is_exact: bool = False

    @classmethod
    def of(cls, values: Mapping[str, Any], assigned: Iterable[str] = ()) -> ProtocolLimit:
        """Return the limit among values by key, of which the keys ``assigned`` were given with ``--set``."""
        version = values.get(KEY)
        return cls(version, is_exact=KEY in assigned) if isinstance(version, int) else cls()

    def check(self) -> None:
        """Raise :class:`UsageError` unless this package speaks the version."""
        if not PROTOCOL <= self.version <= NEWEST_PROTOCOL:
            raise UsageError(f"protocol {self.version}: this atoll speaks versions 1 to {NEWEST_PROTOCOL}")

    @property
    def allows_files(self) -> bool:
        """Whether a run may pin the files of a model or a tokenizer."""
        return self.version >= FILES_PROTOCOL

    @property
    def pads_vocabulary(self) -> bool:
        """Whether a built-in model gets spare rows. Under an older limit, it has the shape that it had then."""
        return self.version >= PADDING_PROTOCOL

    def allows(self, key: str, value: object = True) -> bool:
        """Return whether a run may use a setting. The arguments are those of :func:`.version_of`."""
        return version_of(key, value) <= self.version

    def allowed(self, defaults: Mapping[str, Any]) -> dict[str, Any]:
        """Return those of the values by key that a run may use."""
        return {key: value for key, value in defaults.items() if self.allows(key, value)}

    def newest(self, key: str, revisions: Iterable[int]) -> int | None:
        """Return the highest of a field's ``revisions`` that a run may use, or None if it may use none."""
        return max((revision for revision in revisions if self.allows(key, revision)), default=None)

    def obstacle(self, key: str) -> str | None:
        """Return why a run may not use a field, as the end of a sentence about it, or None if it may."""
        if self.allows(key):
            return None
        return f"it needs protocol {version_of(key)}, and the limit is {self.version}"

    def require(self, key: str, cause: str) -> None:
        """Raise :class:`UsageError` unless a run may use the field ``key``, which the user's ``cause`` needs."""
        if not self.allows(key):
            raise self._refusal(cause, version_of(key))

    def apply(self, manifest: Manifest, spelled: Callable[[str], str]) -> Manifest:
        """Return a finished manifest with its version. ``spelled`` gives a key as the user has written it.

        Raises:
            UsageError: The manifest needs a newer version.
        """
        if manifest.protocol <= self.version:
            return manifest.replace(protocol=self.version) if self.is_exact else manifest
        raise self._refusal("anything but a built-in byte-level model on a small text folder", manifest.protocol)

    def _refusal(self, cause: str, needed: int) -> UsageError:
        return UsageError(f"{cause} needs protocol {needed}; leave out that or --protocol {self.version}")
