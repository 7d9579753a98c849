"""Tells an organiser when a run's settings leave its protections against dishonest members without effect."""

from atoll.protocol.rules.manifest import Manifest


def weak_quorum(manifest: Manifest) -> str | None:
    """Return why the quorum of a run with robust merging cannot outvote anybody, or None."""
    rules = manifest.round
    if not rules.robust:
        return None
    if rules.contributors > 1:
        if 4 * rules.quorum > rules.nodes:  # A dishonest quarter of the planned nodes is no quorum.
            return None
        return f"with a quorum of {rules.quorum}, as many dishonest nodes can sign a round without the others"
    return f"with a quorum of {rules.quorum}, a single dishonest node can spoil the model"


def unchecked_speed(manifest: Manifest, speed: int) -> str | None:
    """Return why members that are granted ``speed`` could take over the run's averages, or None."""
    rules = manifest.round
    if speed <= 1 or not rules.robust:
        return None
    if not rules.nodes:
        return f"without round.nodes, a dishonest node with a speed of {speed} can make the averages far too long"
    return None


def describe_protection(manifest: Manifest, most_nodes: int | None = None) -> list[str]:
    """Return a line for each gap in the protection of a run that has not been started, with its remedy.

    ``most_nodes`` is the number of nodes that the run's data can use, if that is limited.
    """
    lines = []
    has_little_data = most_nodes is not None and most_nodes < 4
    if weakness := weak_quorum(manifest):
        nodes = manifest.round.nodes
        if nodes > 3:
            quorum = max(nodes // 4 + 1, 3)
            remedy = f"Against a quarter of {nodes} nodes, give --quorum {quorum}; fewer then train nothing"
        elif has_little_data:
            remedy = "This data is too small for enough nodes, so invite only trusted people"
        else:
            remedy = f"For a public run, plan for --nodes {4 * manifest.stages.count} or more"
        lines.append(f"not protected: {weakness}. {remedy}")
    if weakness := unchecked_speed(manifest, manifest.round.allowance):
        lines.append(f"not protected: {weakness}. Grant speed only to people whom you trust")
    return lines
