"""The parts of a reducer: its shared state, its waits for members, and its streams.

The entry point is :class:`..reducer.Reducer`, which combines them. It may import what ``averaging`` may import.
"""
