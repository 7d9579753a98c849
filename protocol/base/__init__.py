"""Utilities that every package uses: errors, hashing, disk access, the event log, asyncio and process limits.

The entry point is :mod:`.errors`. It imports no other package of atoll.
"""
