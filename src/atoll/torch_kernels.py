"""Chooses which of torch's kernels atoll's own processes use. A user's own training loop keeps torch's defaults."""

import os

VARIABLES = {
    # Several Radeons, such as the RX 7800 XT, otherwise store all attention scores, which no plan allows for.
    "TORCH_ROCM_AOTRITON_ENABLE_EXPERIMENTAL": "1",
}


def use_built_in() -> None:
    """Set those of :data:`VARIABLES` that the user has not set. Call this before torch is imported."""
    for name, value in VARIABLES.items():
        os.environ.setdefault(name, value)
