"""A race of atoll against torchft and hivemind. Start at ``command.py``, and see docs/dev/race.md."""
