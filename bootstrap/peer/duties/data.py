"""Serves the files that the run's phases pin, and its data."""

from ..server import Server
from ..sharing import awaits_local_data, missing_files, unshared_data


async def share_data(server: Server) -> None:
    """Collect the files and the data that :func:`.manifest.offer_manifest` later serves, and watch for changes."""
    first, pinned, data, found = server.manifest, server.options.run.files, server.data, server.first_data
    if pinned is not None:
        server.files.add_folder(pinned)
    await data.watch.add(found.shared, first.data, found.verified_since)
    if found.shared:
        data.served.add(first.data.get("files"))
    if found.changed_file is not None:
        data.report_changed(first.data, found.changed_file)
    await data.start(server.run.signer, first)
    server.keep(data.watch.run())
    server.sources.is_data_shared = server.options.share_data is not None
    server.sources.has_changed_data = lambda: data.has_changed(server.run.phases.newest.manifest.data)
    _warn_of_gaps(server)


def _warn_of_gaps(server: Server) -> None:
    options, newest = server.options, server.run.phases.newest.manifest
    pinned, is_sharing = options.run.files, options.share_data is not None
    is_first_data = newest.data == server.manifest.data
    if pinned is not None and is_first_data and (warning := missing_files(server.manifest, pinned)):
        server.warn(warning)
    if not is_sharing and (warning := unshared_data(newest, bool(options.peers))):
        server.warn(warning)
    if is_sharing and is_first_data and awaits_local_data(server.manifest) and not options.as_json:
        server.warn("there is no data to share until `atoll run set --data` gives the run local files")
