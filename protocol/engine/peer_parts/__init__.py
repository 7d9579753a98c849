"""Parts of ``Peer``: the routing of messages and streams, the downloads of a sync plan, and the wait at the end."""
