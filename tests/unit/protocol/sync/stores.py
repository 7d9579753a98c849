"""A chain of commits, and stores that hold it."""

from atoll.protocol.base.disk import Disk, MemoryDisk
from atoll.protocol.storage.store import Store
from tests.unit.runchain import Run

RUN = Run()
CHAIN = RUN.chain(12)
POSITIONS = [position for _, _, position in CHAIN]
TIP = POSITIONS[-1].head


def filled(commits: int = 12, checkpoints: tuple[int, ...] = (4, 8), run: Run = RUN, disk: Disk | None = None) -> Store:
    store = Store(disk if disk is not None else MemoryDisk(), run.run_id, run.layout)
    for commit, chunks, position in CHAIN[:commits]:
        store.append(commit, chunks)
        if position.head.height in checkpoints:
            store.save_checkpoint(position, run.states[position.head.id])
            store.tidy(position.head)
    return store
