"""Two parts of ``RoundTrigger``: the wait for late peers, and the rounds that only grant leases."""
