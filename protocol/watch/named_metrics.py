"""The limits of the metrics that users name, which a peer publishes by logging a ``metrics`` event."""

from collections.abc import Mapping
from typing import Any

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.printable import is_printable

MAX_METRICS = 64
"""The most names in a run. A monitor takes as many again if most nodes report them, and ignores others."""
MAX_METRIC_NAME = 64
LARGEST = 1e30


def is_metric_name(name: object) -> bool:
    """Return whether ``name`` is 1 to :data:`MAX_METRIC_NAME` printable characters without space at its ends."""
    return isinstance(name, str) and 0 < len(name) <= MAX_METRIC_NAME and is_printable(name) and name == name.strip(" ")


def check_metrics(values: Mapping[Any, Any]) -> dict[str, float]:
    """Return the ``values`` field of a ``metrics`` event. Values that are NaN, infinite or absurd are left out.

    Raises:
        UsageError: There are too many metrics, a name is invalid, or a value is not a number.
    """
    if len(values) > MAX_METRICS:
        raise UsageError(f"a run has at most {MAX_METRICS} metrics, found {len(values)}; report fewer")
    checked = {}
    for name, value in values.items():
        if not is_metric_name(name):
            raise UsageError(
                f"a metric's name has 1 to {MAX_METRIC_NAME} printable characters and no space at its ends, found "
                f"{name!r:.80}; rename it"
            )
        try:
            number = float(value.__float__())
        except OverflowError:
            continue
        except AttributeError, TypeError, ValueError, RuntimeError:  # A tensor with several values raises the last.
            raise UsageError(f"the metric {name} must be one number, found {type(value).__name__}") from None
        if abs(number) <= LARGEST:
            checked[name] = number
    return checked
