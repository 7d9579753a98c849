"""The protocol that all peers of a run follow. It loads no model or data set, and never imports torch."""
