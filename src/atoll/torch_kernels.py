"""Keeps eager passes in atoll's own processes from needing a C compiler.

torch 2.13 sends some products on a GPU to Triton even if nothing is compiled, such as the outer products of Mamba.
Triton then fails on a machine without a C compiler and Python's headers (pytorch/pytorch#196977).
"""

import os


def use_built_in() -> None:
    """Make torch use only the kernels that come with it. Call this before it is imported."""
    os.environ.setdefault("TORCH_DISABLE_NATIVE_JIT", "1")
