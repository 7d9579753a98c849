"""What the age of a run costs its server and its members: ``python -m bench.ageing``. See :mod:`.command`."""
