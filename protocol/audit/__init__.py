"""Audits: a machine that the owner trusts looks for members' samples in their updates, to check that they have trained.

Start at :class:`.auditor.Auditor`. It checks the stated samples (:mod:`.samples`), fetches a part of the signed
contributions (:mod:`.collection`), and has a :mod:`.prober` look for a few rows of each member (:mod:`.spot_check`).
Each such :mod:`.look` adds to the :mod:`.findings`, and to the evidence on large :mod:`.claims`. From those, the
:mod:`.judge` signs :mod:`.records`. Every peer keeps them in a :mod:`.book`, and exchanges them through a
:mod:`.keeper`. None of this is consensus. docs/spec/audits.md is the specification.

A member that trains on a share of its claimed rows reaches about the square root of that share of the honest z. Where
neither test can expect anything, even noise is not flagged, but gets no pass. A dishonest majority of a roster can
commit an invented entry for an absent member, and so make its next statement look repeated.

This package may import every package of ``protocol`` before ``watch``, except ``libp2p``.
"""
