"""Runs :func:`.command.main`."""

from .command import main

main()
