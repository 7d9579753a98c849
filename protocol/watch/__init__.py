"""Monitoring of a run: the web page, the JSON API, Prometheus metrics, TensorBoard and Weights & Biases.

The entry point is :class:`.service.Watch`. Nodes and observers report what they do through :mod:`.feed`. A peer that
monitors the run collects these reports with :mod:`.poller`, and passes them to a separate process (:mod:`.process`),
which stores the history and answers viewers. Viewers therefore never run on the peer's event loop.

This package may import every other package of ``protocol`` except ``libp2p`` and ``sim``. None of them imports it.
"""
