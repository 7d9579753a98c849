"""Serves each phase of the run in turn, with the archive if there is one."""

import asyncio
from functools import partial

from ..archive import keep_manifest, permission_expiry
from ..run_archive import running
from ..server import Server


async def serve_phases(server: Server) -> None:
    """Start :class:`..roles.Roles`, and return once an archive has published its head, or the server is ending."""
    roles, archive = server.roles, server.options.archive
    serving = server.keep(roles.run())
    async with running(roles.is_serving.wait()) as started:
        await asyncio.wait([*started, *server.tasks], return_when=asyncio.FIRST_COMPLETED)
    if serving.done():
        serving.result()
    if archive is not None:
        keep_manifest(server.folder, server.manifest)
    server.sources.restorable = roles.restorable
    server.sources.permission = partial(permission_expiry, server.folder, archive, server.manifest, server.run.signer)
