"""Two parts of ``Peer``: the routing of control messages, and the wait at the end of the run."""
