"""The rules of a run: its manifest, which rosters and commits are valid, and the policies that peers derive from them.

The entry point is :mod:`.manifest`. It may import ``base``, ``codecs``, ``diloco`` and ``wire``.

**Consensus** is what all peers must compute identically, or they would reject each other's commits. Changing it needs a
new protocol version.

- The manifest: :mod:`.manifest`, :mod:`.tables`, :mod:`.manifest_checks`, :mod:`.versions`, :mod:`.ruleset`,
  :mod:`.stages` and :mod:`.phases`, and the names in :mod:`.inner_optimizers` and :mod:`.schedules`.
- Rosters and commits: :mod:`.commits`, :mod:`.position`, :mod:`.round_slots`, :mod:`.deadline`, :mod:`.allotments`,
  :mod:`.group_share` and :mod:`.counting`.
- Averages: :mod:`.averaged_chunk` and :mod:`.attestation`.
- The rules that only stored runs have: :mod:`.history`.

**Local policy** is what each peer decides for itself. Peers that differ in it still accept each other's commits. It
lives here because its functions are pure too, and several packages share them.

- Who coordinates, who reduces and who is slow: :mod:`.leader_order`, :mod:`.cost`, :mod:`.load_balancing` and
  :mod:`.pace`.
- How long a member waits: :mod:`.round_times`.
- Whose work is believed, and each node's share of the batch: :mod:`.offenders` and :mod:`.shares`.
- Manifest files: :mod:`.manifest_file` and :mod:`.signed_manifest`.

A module that holds some of each kind names the exceptions in its first lines.
"""
