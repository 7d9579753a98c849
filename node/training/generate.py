"""Generates text from a checkpoint."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from atoll.node.data.tokenizer import ByteTokenizer, load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import AnyModelConfig
from atoll.node.models.export import load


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
    return sample(found.params, found.model, prompt, tokens, temperature, seed, device)


def sample(
    params: NDArray[np.float32],
    model: AnyModelConfig,
    prompt: str,
    tokens: int = 400,
    temperature: float = 0.8,
    seed: int = 0,
    device: str = "cpu",
) -> str:
    """Like :func:`generate`, from a flat float32 vector. Bytes that are not valid UTF-8 become U+FFFD."""
    import torch

    from .device import choose_device, precision
    from .learner import within_memory

    where, spec = choose_device(device), spec_of(model)
    tokenizer = load_tokenizer(spec.tokenizer_folder())
    # Sampling happens on the CPU, so that a seed gives the same text on every device.
    generator = torch.Generator().manual_seed(seed)
    # A document begins after the token that ends the one before it.
    text = tokenizer.encode(prompt) or [tokenizer.end_of_text]
    with within_memory(where):
        network = spec.build(torch.from_numpy(params).to(where), precision(where))
        network.eval()
        next_logits = network.predictor()
        with torch.inference_mode():
            for _ in range(tokens):
                logits = next_logits(text)[: tokenizer.size].float().cpu()
                if temperature > 0:
                    following = int(torch.multinomial((logits / temperature).softmax(-1), 1, generator=generator))
                else:
                    following = int(logits.argmax())
                if following == tokenizer.end_of_text and not isinstance(tokenizer, ByteTokenizer):
                    break
                text.append(following)
    return tokenizer.decode(text[0 if prompt else 1 :])
