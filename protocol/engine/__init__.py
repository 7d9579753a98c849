"""The state machine of a peer. Start reading at :mod:`.peer_parts.main_loop`.

Four questions lead through the matchmaking of a round:

- When is a round due? :mod:`.round_trigger` decides that from the peers' reports.
- Who calls it? :mod:`.leader_election` orders the candidates.
- Who takes part? :mod:`.coordinator` invites the peers and seals the roster, and :mod:`.member` answers.
- How much does a member count? :mod:`.island_control` states its weight, and :mod:`.past_rosters` sizes its batch. The
  limits on that weight are in :mod:`atoll.protocol.diloco.merging` and :mod:`atoll.protocol.rules.counting.work`.

The constructors keep the argument names of the first release, so ``core`` is a ``Context`` and ``timing`` is a
``RoundTrigger``. Attributes are named after their classes.

The entry point is :mod:`.peer`. It may import ``base``, ``codecs``, ``diloco``, ``wire``, ``rules``, ``storage``,
``membership``, ``sync`` and ``averaging``.
"""
