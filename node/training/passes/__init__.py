"""Divides a step into passes, and makes them fast: by packing, CUDA graphs and compiled code, each checked first."""
