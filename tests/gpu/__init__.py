"""What only a real GPU can show. ``make test-gpu`` runs :mod:`.__main__`, which starts the checks."""
