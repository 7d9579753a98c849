"""The ``[model]`` table of a run that trains a user's own ``torch.nn.Module``."""

from collections.abc import Mapping
from typing import Any, ClassVar, Literal

from pydantic import Field

from atoll.protocol.base.errors import ManifestError
from atoll.protocol.base.printable import printable
from atoll.protocol.watch.about import script_command

from .files import SHA256, Part, Pin
from .table import Table

MAX_TEXT = {"script": 500, "data_description": 300}
"""The most characters in the texts for volunteers."""


class ModuleConfig(Table):
    """A model whose code is in the organiser's script. The manifest pins only its tensors."""

    source: Literal["module"]
    """``module`` marks a run made with ``atoll.create_run``."""
    name: str = Field(min_length=1, max_length=200)
    """The name of the model's class. It is only used in messages."""
    config_hash: str = Field(pattern=SHA256)
    """The SHA-256 of the list that pins the names and shapes of the tensors."""
    initial_hash: str = Field(pattern=SHA256)
    """The SHA-256 of the list that pins the initial values of the averaged tensors."""
    weights_hash: str | None = Field(default=None, pattern=SHA256)
    """The SHA-256 of the list that pins the frozen tensors, if the run shares them."""
    pretrained_hash: str | None = Field(default=None, pattern=SHA256)
    """The SHA-256 of the list that pins the settings of a transformers or peft model, and its tokenizer."""
    buffer_spacing: int | None = Field(default=None, ge=2, le=64)
    """The distance between two buffer values in the flat vector. Zeros in between make the sparse codec send all."""
    script: str | None = Field(default=None, min_length=1, max_length=MAX_TEXT["script"])
    """Where volunteers get the training script, such as a URL. It is only shown, and never fetched or run."""
    data_description: str | None = Field(default=None, min_length=1, max_length=MAX_TEXT["data_description"])
    """What the script trains on, for volunteers to read."""

    context: ClassVar[int] = 1
    """A sample counts as one token."""
    seed: ClassVar[int] = 0
    tokenizer: ClassVar[None] = None
    tokenizer_hash: ClassVar[None] = None

    def pins(self) -> dict[Part, Pin]:
        """Return the pinned parts of the model, which the run's peers serve."""
        hashes: dict[Part, str | None] = {
            "config": self.config_hash,
            "initial": self.initial_hash,
            "weights": self.weights_hash,
            "pretrained": self.pretrained_hash,
        }
        return {part: Pin(part, digest) for part, digest in hashes.items() if digest is not None}

    def unpinned(self) -> list[str]:
        """Return the hash fields that signing has to compute, which are none."""
        return []


def is_module(model: Mapping[str, Any]) -> bool:
    """Return whether a ``[model]`` table describes a user's own module."""
    return model.get("source") == "module"


def require_known_model(model: Mapping[str, Any]) -> None:
    """Raise :class:`ManifestError` if only the organiser's script can build the model of this ``[model]`` table."""
    if is_module(model):
        raise needs_script(model)


def needs_script(model: Mapping[str, Any]) -> ManifestError:
    """Return the error for a command that would have to build the user's module of this ``[model]`` table."""
    message = (
        f"this run trains the organiser's own PyTorch model ({str(model.get('name'))[:200]}), whose code atoll does "
        "not have; get the organiser's script, read it, and join with "
        f"`atoll node ADDRESS -- {script_command(model)}`. `atoll status` and `atoll export` work without it"
    )
    # The organiser's texts come last and in quotes, so that nobody takes them for a part of atoll's command.
    for field, subject in (("script", "the script"), ("data_description", "the data")):
        if text := model.get(field):
            shown = printable(str(text), MAX_TEXT[field]).replace("`", "'").replace('"', "'")
            message += f'. On {subject}, the organiser writes: "{shown}"'
    return ManifestError(message)
