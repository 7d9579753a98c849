"""The protocol that all peers of a run follow. It is independent of models, data sets and devices."""
