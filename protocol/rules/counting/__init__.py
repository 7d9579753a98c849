"""What a commit counts: whose contributions it includes, what their work is worth, and how much budget it uses.

Read :mod:`.contributions`, :mod:`.work` and :mod:`.budget` in that order. :mod:`.lease_accounts` ties leases to that
work. They are consensus, except where their first lines say otherwise.
"""
