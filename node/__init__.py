"""The node that a volunteer runs: the command line, daemon, trainer, models and data."""
