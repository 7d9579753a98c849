"""Generates text from a checkpoint."""

from __future__ import annotations

import re
from collections.abc import Collection, Generator
from contextlib import closing
from itertools import islice, takewhile
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from atoll.node.data.tokens.templates import chat_prompt, stop_tokens
from atoll.node.data.tokens.tokenizer import ByteTokenizer, Tokenizer, load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import AnyModelConfig, DataConfig
from atoll.node.models.export import Checkpoint, load
from atoll.node.models.files import folder_of, read_settings

GENERATION_CONFIG = "generation_config.json"


def generate(
    checkpoint: Path,
    prompt: str,
    tokens: int = 400,
    temperature: float = 0.8,
    seed: int = 0,
    device: str = "auto",
) -> str:
    """Return ``prompt`` continued by the model in a checkpoint file, or in the newest checkpoint of a folder.

    Args:
        checkpoint: The file or folder.
        prompt: The text to continue.
        tokens: The number of tokens to generate. A model with a tokenizer stops earlier at its end-of-text token.
        temperature: The sampling temperature. 0 takes the most likely token each time.
        seed: The seed of the sampling.
        device: The device to compute on.

    Raises:
        CheckpointError: The checkpoint cannot be read.
        ResourceError: The device is absent or full.
    """
    found = load(checkpoint)
    return sample(found.params, found.model, prompt, tokens, temperature, seed, device, found.data)


def sample(
    params: NDArray[np.float32],
    model: AnyModelConfig,
    prompt: str,
    tokens: int = 400,
    temperature: float = 0.8,
    seed: int = 0,
    device: str = "cpu",
    data: DataConfig | None = None,
) -> str:
    """Like :func:`generate`, from a flat float32 vector. Bytes that are not valid UTF-8 become U+FFFD.

    ``data`` is the run's ``[data]`` table, which says whether its texts start with the tokenizer's BOS token.
    """
    tokenizer = load_tokenizer(spec_of(model).tokenizer_folder())
    own = tokenizer.encode(prompt)
    # Without BOS, a document begins after the token that ends the one before it.
    start = (tokenizer.start if data is not None and data.examples else []) + own or [tokenizer.end_of_text]
    stops = [] if isinstance(tokenizer, ByteTokenizer) else [tokenizer.end_of_text]
    following = _continuation(params, model, start, tokenizer.size, temperature, seed, device)
    return tokenizer.decode(own + _until(stops, tokens, following))


def answer(
    checkpoint: Checkpoint,
    messages: list[dict[str, Any]],
    tokens: int = 400,
    temperature: float = 0.8,
    seed: int = 0,
    device: str = "cpu",
) -> str:
    """Return the assistant's next turn in a conversation, up to its end-of-turn token. See :func:`generate`.

    Raises:
        DataError: The run has no chat template, or its template rejects the messages.
    """
    model, data = checkpoint.model, checkpoint.data
    tokenizer = load_tokenizer(spec_of(model).tokenizer_folder())
    start = chat_prompt(tokenizer, messages, data)
    stops = generation_settings(model, tokenizer, data)["eos_token_id"]
    following = _continuation(checkpoint.params, model, start, tokenizer.size, temperature, seed, device)
    return tokenizer.decode(_until(stops, tokens, following))


def generation_settings(model: AnyModelConfig, tokenizer: Tokenizer, data: DataConfig) -> dict[str, Any]:
    """Return the base's generation configuration, extended to stop where the run's texts and turns end."""
    settings = base_generation_settings(model)
    stops = [*settings["eos_token_id"], *stop_tokens(tokenizer, data)]
    return settings | {"eos_token_id": list(dict.fromkeys(stops))}


def base_generation_settings(model: AnyModelConfig) -> dict[str, Any]:
    """Return the base's generation configuration, in which ``eos_token_id`` is a list."""
    settings: dict[str, Any] = {}
    if (pin := model.pins().get("config")) is not None:
        folder = folder_of(pin)
        if (folder / GENERATION_CONFIG).exists():
            settings = read_settings(folder / GENERATION_CONFIG, f"the model's {GENERATION_CONFIG}")
        else:
            outer = read_settings(folder / "config.json", "the model's config.json")
            values = [*(outer.get("text_config") or {}).items(), *outer.items()]
            settings = {k: v for k, v in values if re.fullmatch("(bos|eos|pad)_token_id", k) and v is not None}
    own = settings.get("eos_token_id")
    stops = own if isinstance(own, list) else [own]
    return settings | {"eos_token_id": [token for token in stops if isinstance(token, int)]}


def _until(stops: Collection[int], limit: int, tokens: Generator[int, None, None]) -> list[int]:
    with closing(tokens):
        return list(takewhile(lambda token: token not in stops, islice(tokens, limit)))


def _continuation(
    params: NDArray[np.float32],
    model: AnyModelConfig,
    start: list[int],
    vocabulary: int,
    temperature: float,
    seed: int,
    device: str,
) -> Generator[int, None, None]:
    """Yield the tokens that follow ``start``, without end. Only ids below ``vocabulary`` are drawn."""
    import torch

    from .device import choose_device, precision
    from .learner import within_memory

    where, text = choose_device(device), list(start)
    # Sampling happens on the CPU, so that a seed gives the same text on every device.
    generator = torch.Generator().manual_seed(seed)
    with within_memory(where):
        network = spec_of(model).build(torch.from_numpy(params).to(where), precision(where))
        network.eval()
        next_logits = network.predictor()
        while True:
            with torch.inference_mode():
                logits = next_logits(text)[:vocabulary].float().cpu()
            if temperature > 0:
                text.append(int(torch.multinomial((logits / temperature).softmax(-1), 1, generator=generator)))
            else:
                text.append(int(logits.argmax()))
            yield text[-1]
