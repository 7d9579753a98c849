"""The measured crowd and delay, which a change writes into the manifest so that the recipe follows them.

Four late nodes that kept the momentum for twelve lost 11 % (``python -m bench.learning_sweep --new-run few``).
"""

from atoll.organiser.drafts import scaling
from atoll.organiser.drafts.recipe_record import fixed_keys
from atoll.protocol.rules.manifest import Manifest

from .forecast import Forecast, Forecaster

MEASURED_KEYS = frozenset({"tuning.crowd", "tuning.delay"})
MEMORY_FACTOR = 1.4
"""They are worth a change of their own if the outer momentum remembers so many times too many or too few rounds."""
RATE_FACTOR = 1.4
"""The same holds if the rate of adapters is so many times too high or too low, as with half the planned nodes."""


def measured_values(forecast: Forecast, manifest: Manifest) -> dict[str, int | float | str]:
    """Return the crowd and the delay of a forecast by key, where they differ from those of the recipe."""
    prediction = forecast.prediction
    values: dict[str, int | float | str] = {}
    if prediction.replicas != (manifest.tuning.crowd or forecast.choice.nodes or manifest.round.quorum):
        values["tuning.crowd"] = prediction.replicas
    delay = round(prediction.delay, 1)
    if max(delay, scaling.HARMLESS_DELAY) != max(manifest.tuning.delay, scaling.HARMLESS_DELAY):
        values["tuning.delay"] = delay
    return values


def is_recipe_off(forecast: Forecast, forecaster: Forecaster) -> bool:
    """Return whether the recipe was derived for a clearly different crowd or delay, and enough rounds are left."""
    manifest = forecaster.manifest
    rules = manifest.round
    crowd = manifest.tuning.crowd or rules.nodes or rules.quorum
    if forecast.rounds_left < scaling.FEW_ROUNDS:
        return False
    if "lora_rank" in manifest.model:
        ratio = scaling.peers_factor(crowd) / scaling.peers_factor(forecast.prediction.replicas)
        return "inner.adamw_lr" not in fixed_keys(manifest) and max(ratio, 1 / ratio) >= RATE_FACTOR
    is_swept = scaling.is_swept(manifest.codec.name, manifest.outer.optimizer)
    follows = is_swept and scaling.pretrains(manifest.model, manifest.data)
    if not follows or "outer.momentum" in manifest.tuning.keep:
        return False
    rounds = forecaster.total_steps / rules.inner_steps

    def memory(peers: int, delay: float) -> float:
        return 1 / (1 - scaling.outer_momentum(peers, rounds, rules.inner_steps, delay))

    assumed = memory(crowd, manifest.tuning.delay)
    suitable = memory(forecast.prediction.replicas, forecast.prediction.delay)
    return max(assumed / suitable, suitable / assumed) >= MEMORY_FACTOR
