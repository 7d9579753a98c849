"""What a commit counts: whose contributions it includes, what their work is worth, and how much budget it uses."""
