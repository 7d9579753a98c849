"""The size of a run's data, which limits the verdict's advice.

Only ``atoll.node`` can read data. So an observer, or else ``atoll host``, leaves the size in its state folder.
"""

import contextlib
from pathlib import Path
from typing import Annotated

import msgspec

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.state_folder import OBSERVER_FOLDER
from atoll.protocol.rules.allotments import epoch_units
from atoll.protocol.rules.manifest import Manifest

from .answers import keep_users_file

EPOCH_FILE = "epoch.json"
MAX_BYTES = 4096
MAX_EPOCHS = 4
"""Further passes over the same data gain little (arXiv:2305.16264)."""


class _Epoch(msgspec.Struct, frozen=True):
    data: list[str]
    """What the size depends on. A later phase may have other data."""
    tokens: int
    limit: Annotated[float, msgspec.Meta(ge=MAX_EPOCHS)] | msgspec.UnsetType = msgspec.UNSET
    """The most epochs to advise. Releases before 0.8.0 did not write it."""


def _data_of(manifest: Manifest) -> list[str]:
    return [str(manifest.data.get(key, "")) for key in ("files", "weights")]


def write_epoch(folder: Path, manifest: Manifest, tokens: int, limit: float = MAX_EPOCHS) -> None:
    """Store the tokens of an epoch, and the most epochs to advise. The run needs neither, so errors are ignored."""
    with contextlib.suppress(OSError):
        folder.mkdir(parents=True, exist_ok=True)
        keep_users_file(folder / EPOCH_FILE, _Epoch)
        replace_file(folder / EPOCH_FILE, msgspec.json.encode(_Epoch(_data_of(manifest), tokens, limit)))


def _stored(folder: Path, manifest: Manifest) -> _Epoch | None:
    for path in (folder / EPOCH_FILE, folder / OBSERVER_FOLDER / EPOCH_FILE):
        with contextlib.suppress(OSError, ValueError), path.open("rb") as file:
            epoch = msgspec.json.decode(file.read(MAX_BYTES), type=_Epoch)
            if epoch.data == _data_of(manifest):
                return epoch
    return None


def read_epoch_limit(folder: Path, manifest: Manifest) -> float:
    """Return the most epochs to advise. Only ``atoll host`` knows that a run on few examples may have more."""
    epoch = _stored(folder, manifest)
    return MAX_EPOCHS if epoch is None or epoch.limit is msgspec.UNSET else epoch.limit


def read_epoch(folder: Path, manifest: Manifest) -> int:
    """Return the tokens of an epoch as an observer or its server knows them, or 0."""
    epoch = _stored(folder, manifest)
    if epoch is not None:
        return epoch.tokens
    if manifest.data.get("weights"):  # A mixture's epoch_units are only a window.
        return 0
    return epoch_units(manifest) * manifest.tokens_per_unit


def may_teach_facts(manifest: Manifest) -> bool:
    """Return whether a run fine-tunes a pretrained model on examples."""
    is_pretrained = manifest.model.get("source") == "hf" and not manifest.model.get("from_scratch")
    return is_pretrained and "packing" in manifest.data  # Plain text has none.
