"""Words the drift of a chat model from its base, which an observer publishes as a named metric."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest

    from ..series import Point

DRIFT = "drift_from_base"
"""The name of the metric: the mean KL(base ‖ model) on held-out ordinary conversations, in nats per token."""
HIGH_DRIFT = 0.5
"""Above this drift, a model has probably changed its answers to unrelated questions. In trials with SmolLM2-135M,
runs that kept 85 % of everyday answers or more had under 0.07, and one that kept 28 % had 2.1."""
MEANING = (
    "The drift tells how far the model has moved from its base on ordinary conversations that it never trains on: "
    f"0 means unchanged, and above {HIGH_DRIFT:g} it has probably changed its answers to unrelated questions."
)


def drift_remedy(manifest: Manifest) -> str:
    """Return with which options a new run would drift less than this one."""
    if manifest.data.get("rehearsal"):
        return "a higher --rehearse, or fewer --epochs"
    missing = []
    if not manifest.model.get("lora_rank"):
        missing.append("--lora")
    if manifest.data.get("source", "stdlib") == "stdlib":
        return " or ".join([*missing, "fewer --epochs"])  # Only a run with --data can rehearse.
    options = " and ".join([*missing, "--rehearse 0.25"])
    return f"{options}, and without --stages" if manifest.stage_manifests else options


def describe_drift(drift: Point, remedy: str) -> str:
    """Return the verdict's sentences about the last drift. ``remedy`` is the result of :func:`drift_remedy`."""
    step, value = drift
    text = f"On ordinary conversations, the drift from the base was {value:.3g} nats per token at outer step {step:,}"
    if value <= HIGH_DRIFT:
        return f"{text}, which is below the warning level of {HIGH_DRIFT:g}."
    return (
        f"{text}. Above {HIGH_DRIFT:g}, the model has probably changed its answers to unrelated questions. "
        f"If it should keep them, start a new run with {remedy}."
    )
