"""The text of a comparison: shuffled pieces, of which some are held out from every trainer."""

import json
import random
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from bench.support.corpora import KINDS, folder_of
from numpy.typing import NDArray

from atoll.node.models.config import ModelConfig
from atoll.node.models.transformer import Transformer

PIECE = 8000
"""The characters of a piece."""
HELD_OUT, MAX_HELD_OUT_SHARE = 150, 0.1
"""The pieces that are held out, and the largest share of a small text that they may be."""
SCORED_AT_ONCE = 64


@dataclass(frozen=True)
class Text:
    """The pieces to train on, and those to score a model on."""

    train: list[str]
    held_out: list[str]

    @classmethod
    def read(cls, source: str) -> Text:
        """Read a kind of :mod:`bench.support.corpora`, a file, or the files of a folder."""
        path = folder_of(source) if source in KINDS else Path(source)
        files = sorted(file for file in path.rglob("*") if file.is_file()) if path.is_dir() else [path]
        whole = "".join(file.read_text("utf-8", "ignore") for file in files)
        pieces = [whole[start : start + PIECE] for start in range(0, len(whole), PIECE)]
        random.Random(0).shuffle(pieces)
        held_out = max(min(HELD_OUT, int(MAX_HELD_OUT_SHARE * len(pieces))), 1)
        return cls(pieces[held_out:], pieces[:held_out])

    @property
    def tokens(self) -> int:
        return sum(len(piece.encode()) for piece in self.train)

    def write(self, file: Path) -> None:
        """Write the training pieces as rows for ``--data``."""
        file.write_text("".join(json.dumps({"text": piece}) + "\n" for piece in self.train))

    def sequences(self, context: int, count: int) -> NDArray[np.int64]:
        """Return so many training sequences [count, context + 1], in a fixed random order."""
        windows = _windows(self.train, context)
        order = np.random.default_rng(0).permutation(len(windows))
        return windows[np.resize(order, count)].astype(np.int64)

    @torch.inference_mode()
    def loss(self, model: ModelConfig, weights: NDArray[np.float32]) -> float:
        """Return the held-out loss of a model's flat weights."""
        network = Transformer(model, torch.from_numpy(np.array(weights)))
        windows = torch.from_numpy(_windows(self.held_out, model.context).astype(np.int64))
        total = sum(float(loss_of(network, part)) * len(part) for part in windows.split(SCORED_AT_ONCE))
        return total / len(windows)


def loss_of(network: torch.nn.Module, sequences: torch.Tensor) -> torch.Tensor:
    return F.cross_entropy(network(sequences[:, :-1]).flatten(0, 1), sequences[:, 1:].flatten())


def _windows(pieces: list[str], context: int) -> NDArray[np.uint8]:
    """Return the bytes of the pieces as sequences that overlap by one token."""
    data = np.frombuffer("".join(pieces).encode(), np.uint8)
    return np.lib.stride_tricks.sliding_window_view(data, context + 1)[::context]
