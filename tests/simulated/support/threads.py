"""A fixture that keeps work off real threads."""

import asyncio

import pytest


@pytest.fixture(autouse=True)
def no_threads(monkeypatch):
    """The virtual clock would run ahead of a real thread."""

    async def inline(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)
