"""Benchmarks of volunteers: their computers, their speeds and their number."""
