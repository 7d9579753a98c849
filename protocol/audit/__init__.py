"""Audits: a machine that the owner trusts repeats members' rounds, to check that they have trained.

Start at :class:`.auditor.Auditor`. It checks the stated samples (:mod:`.samples`), fetches a part of the signed
contributions (:mod:`.collection`), trains on one member's samples and compares (:mod:`.replay`, :mod:`.scores`). Its
results are signed :mod:`.records`, which every peer keeps in a :mod:`.book` and exchanges through a :mod:`.keeper`.
None of this is consensus. docs/spec/audits.md is the specification.

This package may import every package of ``protocol`` before ``watch``, except ``libp2p`` and ``sim``.
"""
