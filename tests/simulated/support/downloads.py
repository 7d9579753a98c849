"""Downloads the model of a served run."""

import contextlib

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.runtime.remote_weights import download_newest
from atoll.node.runtime.session import PhaseContext, Session, open_store
from atoll.protocol.base.errors import NetworkError
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.joining.joined_run import join_run
from atoll.protocol.phases.disks import FolderDisks
from atoll.protocol.phases.follower import PhaseFollower
from atoll.protocol.phases.log import PhaseLog

from ...sim.signer import FastSigner

MODEL = {"width": 8, "layers": 1, "heads": 2, "kv_heads": 2, "ffn": 8, "context": 16}


async def download(run, work=None):
    """Return the newest weights, or else the result of ``work(session)``, from a new host."""

    async def program(transport):
        signer, folder = FastSigner(transport.peer_id), run.folder.with_name(transport.peer_id)
        disks, began = FolderDisks(folder), transport.now()
        disks.path = None  # Counting credits takes threads.
        async with contextlib.AsyncExitStack() as stack:
            joining = join_run(transport, signer, PhaseLog(run.manifest, signer), "guest", [run.peer], disks)
            joined = await stack.enter_async_context(joining)
            manifest, events = joined.phases.newest.manifest, EventLog(None)
            model = read_model_table(manifest.model)
            store = stack.enter_context(open_store(folder, manifest.chains[0], events))
            follower = PhaseFollower(
                joined.gossip, signer, disks, initial=lambda chain: spec_of(read_model_table(chain.model)).initial()
            )
            settings = folder, run.manifest.run_id, manifest, model, None, None
            phase_context = PhaseContext(follower, transport, None)
            session = Session(*settings, signer, transport, store, events, run=joined, phase_context=phase_context)
            if work is not None:
                return await work(session)
            try:
                return await download_newest(session, [run.peer], 30.0, lambda: transport.now() - began)
            except NetworkError as error:
                return error

    return await run.visit(program)
