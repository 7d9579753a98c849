"""The Hugging Face Hub: downloads for models and data sets, the user's login, and proxies.

The entry point is :mod:`.access`. It may import ``atoll.protocol``.
"""
