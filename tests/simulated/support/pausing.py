"""A swarm whose islands can pause."""

from ..island import SimulatedIsland
from ..swarm import Swarm


class PausingIsland(SimulatedIsland):
    is_paused = False

    def _advance(self):
        if self.is_paused:
            self._since = self._now()
        super()._advance()


class PausingSwarm(Swarm):
    def island_for(self, name):
        return PausingIsland(self.layout.parameters, overlap=self.manifest.round.overlap > 0)
