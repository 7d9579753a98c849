"""The share of padding in the tokens that a run counts. It is only displayed, and is not consensus."""

from collections.abc import Mapping


def fill_of(data: Mapping[str, object]) -> float:
    """Return the real tokens for each that the budget and the credits count, given a run's ``[data]`` table.

    Whatever shows tokens to a user multiplies them by this. JSON fields keep counting the padding.
    """
    fill = data.get("fill")
    return fill if isinstance(fill, float) and 0 < fill <= 1 else 1.0
