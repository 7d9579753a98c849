"""Tells an organiser when a run's settings leave its protections against dishonest members without effect."""

from __future__ import annotations

from atoll.protocol.rules.manifest import Manifest


def weak_quorum(manifest: Manifest) -> str | None:
    """Return why the quorum of a run with robust merging and allowances cannot outvote anybody, or None."""
    rules = manifest.round
    if not rules.is_guarded or rules.contributors > 1:
        return None
    return f"with round.quorum = {rules.quorum}, a single dishonest member can spoil the model"


def describe_protection(manifest: Manifest) -> list[str]:
    """Return a line for each gap in the protection of a run that has not been started, with its remedy."""
    lines = []
    if weakness := weak_quorum(manifest):
        lines.append(
            f"not protected: {weakness}. For a public run, expect 4 or more nodes with --peers (--nodes in "
            "`atoll plan` and `atoll host`), or set round.quorum to more than half of them"
        )
    if manifest.round.is_guarded and manifest.access.admit == "open":
        lines.append("not protected: anybody with the address can join, also as a majority; use --admit ticket")
    return lines
