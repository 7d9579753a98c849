"""A race of atoll against torchft and hivemind. Start at ``__main__.py``, and see docs/dev/race.md."""
