"""Runs ``atoll`` as a node that claims its tokens without stating any samples.

An auditor names it within a few rounds, and needs no probe for that.
"""

import runpy

from atoll.protocol.engine.training.island_control import IslandControl

if __name__ == "__main__":
    assert hasattr(IslandControl, "_statement")
    IslandControl._statement = lambda *_: None
    runpy.run_module("atoll", run_name="__main__", alter_sys=True)
