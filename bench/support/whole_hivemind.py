"""Imports all of hivemind, as its own users do. atoll imports only its DHT and its transport."""

import torch

# hivemind decorates two functions with the compiler that torch has removed. No benchmark calls them.
vars(torch.jit).setdefault("script", lambda function: function)

import hivemind  # noqa: E402

__all__ = ["hivemind"]
