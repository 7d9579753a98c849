"""The components that keep a peer's own weights, on its island and on its disk."""

from collections.abc import Callable

from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.training.island_control import Floats, IslandControl
from atoll.protocol.engine.training.island_update import IslandUpdate
from atoll.protocol.engine.trigger.coordination import Coordination
from atoll.protocol.sync.server import InUse

from .restore_state import StateRestorer
from .save_checkpoint import CheckpointSaver
from .save_progress import ProgressSaver


class LocalState:
    """Updates, saves and restores this peer's weights.

    Args:
        theta0: Builds the initial state.
        keep_every: The seconds between saves of uncommitted progress, or 0 for none.
        in_use: Tells which checkpoints other peers are downloading.
    """

    def __init__(
        self,
        context: Context,
        coordination: Coordination,
        island_control: IslandControl,
        *,
        theta0: Callable[[], Floats | GlobalState],
        keep_every: float,
        in_use: Callable[[int], InUse],
    ) -> None:
        self.island_control = island_control
        self.island_update = IslandUpdate(context, island_control)
        self.progress_saver = ProgressSaver(context, island_control, coordination.trigger, every=keep_every)
        self.checkpoint_saver = CheckpointSaver(context, self.island_update, in_use=in_use)
        self.restorer = StateRestorer(context, coordination.head_tracker, theta0)
