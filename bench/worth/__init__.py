"""What a swarm is worth in pre-training, against a tuned plain loop. Start at ``command.py``."""
