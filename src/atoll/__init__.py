"""atoll: peer-to-peer training of neural networks on unreliable machines that join and leave."""

from . import _moved

__version__ = "0.1.0"

_moved.install()
