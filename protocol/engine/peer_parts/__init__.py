"""Parts of ``Peer``: the routing of control messages, the downloads of a sync plan, and the wait at the run's end."""
