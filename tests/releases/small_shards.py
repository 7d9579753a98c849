"""Runs ``atoll``, of 0.7.0 or later, with shards of 2 kB in the runs that it plans.

Files are mixed shard by shard, so at the usual size a run would need 35 MB of data for more than one group of parts.
The index records the shards, so the run's peers need no change.
"""

import runpy

from atoll.node.data import index

if __name__ == "__main__":
    index.SHARD_BYTES = 2000
    runpy.run_module("atoll", run_name="__main__", alter_sys=True)
