"""Benchmarks of swarms that differ from the planned one."""
