"""Logs the server's traffic and peers, which shows that it is alive."""

import asyncio

from ..server import Server

PROGRESS_EVERY = 5.0


async def log_progress(server: Server) -> None:
    server.keep(_log_regularly(server))


async def _log_regularly(server: Server) -> None:
    transport = server.transport
    while True:
        server.log.write(
            "progress",
            state="serving",
            bytes_sent=transport.bytes_sent,
            bytes_received=transport.bytes_received,
            peers=len(transport.neighbours()),
        )
        await asyncio.sleep(PROGRESS_EVERY)
