"""What a process of an alternative is told on its command line."""

from dataclasses import dataclass

from .course import Course
from .settings import Settings

SERVER = -1


@dataclass(frozen=True)
class Orders:
    """The only argument of a process, as JSON.

    Args:
        node: The node's number, or :data:`SERVER`.
        ip: The address of the process's own host.
        server: The address that the server has printed.
        folder: Where all processes of the case write.
        is_balanced: Whether the node's batch follows its speed.
    """

    course: Course
    settings: Settings
    node: int
    ip: str
    server: str
    folder: str
    is_balanced: bool
