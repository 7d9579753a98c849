"""Opens a run's data for a model."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from atoll.node.models.config import DataConfig
from atoll.node.models.spec import ModelSpec
from atoll.protocol.base.errors import DataError

from . import load
from .samples import ArraySamples, Samples
from .tokenizer import Tokenizer, load_tokenizer


def open_samples(data: DataConfig, model: ModelSpec) -> Samples:
    """Return the samples of ``data`` in the tokens of ``model``. Raises :class:`DataError`."""
    context, seed = model.config.context, model.config.seed
    corpus, folder = load(data, context), model.tokenizer_folder()
    if folder is None:
        return ArraySamples(corpus.train, corpus.validation, context, seed)
    tokenizer = load_tokenizer(folder)
    train, held_out = _tokenized(corpus.train, tokenizer), _tokenized(corpus.validation, tokenizer)
    if len(train) <= context:
        raise DataError(f"the training text has {len(train)} tokens, fewer than one sequence of {context + 1}")
    return ArraySamples(train, held_out, context, seed)


def _tokenized(text: NDArray[np.uint8], tokenizer: Tokenizer) -> NDArray[np.int32]:
    documents = (document.decode("utf-8", "replace") for document in text.tobytes().split(b"\0") if document)
    return np.concatenate([np.array([*tokenizer.encode(d), tokenizer.end_of_text], np.int32) for d in documents])
