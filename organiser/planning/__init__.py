"""Predicts whether a run will work and how long it will take, and chooses its settings: ``atoll plan``.

Start at :func:`.planner.make_plan`. It may import what ``organiser`` may, and never imports torch.
"""

DEFAULT_NODES, RTT, DOWNTIME = 4, "100ms", "1min"
"""The defaults of ``--nodes``, ``--rtt`` and ``--downtime``."""
MAX_TICKET_GROUP = 128
"""The most peers in a round of a run with tickets."""
KWH_PRICE, RENT_PRICE = 0.15, 3.0
"""The defaults of ``--kwh-price`` and ``--rent-price``, in dollars."""
HOME_TRAFFIC = "600GB"
"""The default of ``--volunteer-traffic``."""
