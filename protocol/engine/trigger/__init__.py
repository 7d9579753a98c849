"""When a round is due and who calls it: late peers, rounds that only grant leases, and the candidates' links."""
