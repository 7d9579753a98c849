"""Predicts whether a run will work and how long it will take, and chooses its settings: ``atoll plan``.

Start at :func:`.prediction.predict` and :func:`.search.choose`. It may import ``atoll.protocol``, ``models``,
``sizing``, ``monitor`` and ``organiser``, and never imports torch.
"""
