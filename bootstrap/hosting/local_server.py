"""Finds the run that this machine hosts, for a command that is given no address."""

from atoll.protocol.base.errors import NetworkError
from atoll.protocol.base.file_lock import is_locked
from atoll.protocol.base.state_folder import LOCK_FILE
from atoll.protocol.wire.address import Multiaddr, RunAddress, read_address
from atoll.protocol.wire.local_address import from_here
from atoll.protocol.wire.transport import PeerId

from .folder import HostFolder, Settings


def hosted_address(folder: HostFolder) -> str:
    """Return the address through which this machine reads its run. Raises :class:`NetworkError` if it is not served."""
    public = RunAddress.parse(read_address(f"@{folder.address}"))
    if not is_locked(folder.path / LOCK_FILE):
        raise NetworkError(
            f"the server of run {public.run_id.hex()[:12]} is not running; start it with `{folder.start_command}`"
        )
    invitation = folder.own_invitation(public.run_id, is_reading=True)
    # The router may not loop the public address back.
    options = (folder.load() or Settings()).options
    local = from_here(Multiaddr.parse(options.listen_addresses[0], listen=True)).at(PeerId(folder.peer_id()))
    return RunAddress(public.run_id, [str(local)], invitation).with_peers(public.peers).with_secret()
