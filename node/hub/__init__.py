"""The Hugging Face Hub: downloads for models and data sets, the repository of ``--publish``, the login and proxies.

The entry point is :mod:`.access`. It may import ``atoll.protocol``.
"""
