"""The CPU and memory limits of this process. See :mod:`atoll.protocol.base.host_limits`."""

from atoll.protocol.base.host_limits import cores, free_memory

__all__ = ["cores", "free_memory"]
