"""How a peer judges the others in a round: what it objects to, and the one penalty for a fault."""
