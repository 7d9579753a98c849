"""Remembers a finished run's weights, since a script or a trainer may replace them in the model."""

import contextlib
import shlex
from collections.abc import Iterable, Iterator, Sequence

import torch

from .copies import own_part
from .tensors import ModuleTensors


class FinalWeights:
    """This rank's part of the final weights, on the CPU. Nothing here communicates, so it works after leaving."""

    def __init__(self, tensors: ModuleTensors) -> None:
        self.folder = "STATE_FOLDER"
        """The peer's state folder, which only the leader knows."""
        self._tensors = tensors
        self._saved: dict[str, torch.Tensor] = {}

    def keep(self, names: Iterable[str]) -> None:
        """Remember these tensors as the model holds them now."""
        self._saved.clear()
        self._saved = self._tensors.save(names)

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Hold the final weights in the model within the block, and then restore its own."""
        own = self._tensors.save(list(self._changed()))
        try:
            self._tensors.restore({name: self._saved[name] for name in own})
            yield
        finally:
            self._tensors.restore(own)

    def warning(self, suspects: Sequence[str] = (), run: str = "run") -> str | None:
        """Return a warning if the model no longer holds the final weights.

        Args:
            suspects: The names of what may have replaced them.
            run: What the user's script calls the :class:`Run`.
        """
        if not (names := list(self._changed())):
            return None
        if suspects:
            cause = f"{' or '.join(suspects)} has probably replaced it with values of this node's own"
        elif any(map(self._tensors.is_parameter, names)):
            cause = "A moving average, a checkpoint or an optimizer step after run.step() has probably replaced it"
        else:
            cause = "Only buffers differ, as they do after a forward pass in training mode; evaluate in eval mode"
        more = f" (and {len(names) - 1:,} more)" if len(names) > 1 else ""
        return (
            f"{names[0]}{more} has changed since the run's last step, so this model differs from the other nodes'. "
            f"{cause}. To get the shared model, save or evaluate it inside `with {run}.global_weights():`, which "
            f"still works now, or run `atoll export {shlex.quote(self.folder)}`"
        )

    def _changed(self) -> Iterator[str]:
        """Yield the tensors with other values. A model that was only converted to another type has none."""
        self._tensors.reshard()
        for name, saved in self._saved.items():
            try:
                now = own_part(self._tensors[name])
            except KeyError:  # It was removed or reparametrised.
                continue
            if type(now) is not torch.Tensor or now.is_meta or now.shape != saved.shape:
                continue
            if not torch.equal(now.cpu(), saved.to(now.dtype)):
                yield name
