"""``python -m tests.support.noisy_node node ADDRESS ...`` is a node whose updates are noise.

It trains, and then gives each value of its update a random sign. So its pace, its statements and the size of its
updates are those of an honest node, and only an audit can tell. On a GPU, it needs ``--encode host``.
"""

import numpy as np

from atoll.__main__ import main
from atoll.protocol.engine.training.island_control import IslandControl
from tests.support.patching import override

make_sendable = IslandControl._make_sendable
random = np.random.default_rng(0)


async def make_noise_sendable(control, fragment, share):
    theta, params = control.theta(), control._context.replica.params
    for part in control._layout.fragment(fragment).stretches():
        signs = 2 * random.integers(2, size=part.stop - part.start, dtype=np.int8) - 1
        theta[part] = params[part] + signs * (theta[part] - params[part])
    return await make_sendable(control, fragment, share)


if __name__ == "__main__":
    override(IslandControl, "_make_sendable", make_noise_sendable)
    main()
