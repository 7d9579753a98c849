"""Follows a run by date through weeks of attendance on a virtual clock, with the real tuner and the real alerts."""
