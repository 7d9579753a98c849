"""Reads the flags and the ``--set`` words of a command into a draft.

Both become values by key before anything is derived from them, so a setting has the same effect in either form.
"""

import math
import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from atoll.node.data.paths import as_list
from atoll.organiser.data.sources import split_weights
from atoll.protocol.base.errors import UsageError
from atoll.protocol.sync.file_list import split_paths

from . import admission
from .draft import Draft
from .flags import FLAG_OF, FLAGS, PATH_KEYS
from .settings import EVERY, REHEARSAL, choices_of, read_settings, read_value

BYTES = "bytes"
"""The value of ``--tokenizer`` for a model without one."""


def read_flags(arguments: Mapping[str, Any], words: Iterable[str] | None = None) -> Draft:
    """Combine the arguments of a command, by name, with its ``--set`` words.

    Raises:
        UsageError: A word or a choice is invalid, or a field has two values.
    """
    lr = arguments.get("lr")
    if lr is not None and not math.isfinite(lr):
        raise UsageError(f"--lr: expected a number such as 3e-4, found {lr}")
    values = {key: arguments[name] for name, key in FLAGS.items() if arguments.get(name) not in (None, [], ())}
    if values.get("model.from_scratch") is False:  # This flag has no negative form, so it was not given.
        del values["model.from_scratch"]
    words = list(words or ())
    as_word = f"{admission.KEY}={admission.LINK}"
    has_link = values.get(admission.KEY) == admission.LINK or as_word in words
    if values.get(admission.KEY) == admission.LINK:
        values[admission.KEY] = "ticket"
    words = [f"{admission.KEY}=ticket" if word == as_word else word for word in words]
    for key, value in values.items():
        if key in PATH_KEYS:
            values[key] = as_list(value)
        elif key == "model.init_from":
            values[key] = Path(value)
        elif key == REHEARSAL or (key != "model.preset" and choices_of(key)):
            values[key] = read_value(key, str(value), {}, FLAG_OF[key])
    if "data.path" in values:
        values["data.path"], weights = split_weights(values["data.path"])
        values |= {"data.weights": weights} if weights else {}
    assigned = read_settings(words, values)
    if EVERY in values:
        values[EVERY] = read_value(EVERY, str(values[EVERY]), values | assigned, FLAG_OF[EVERY])
    for key, value in assigned.items():
        if key in PATH_KEYS:
            value = split_paths(value)
        elif key == "model.init_from":
            value = Path(value)
        if values.setdefault(key, value) != value:
            raise UsageError(f"{FLAG_OF.get(key, '--data')} and --set give {key} different values; leave out one")
    if "model.cuts" in values:
        values.setdefault("stages.count", values["model.cuts"].count(",") + 2)
    if values.get("round.allowance") == 0 and values.get("round.robust", True):
        raise UsageError("round.robust needs round.allowance of at least 1; leave it out, or turn off round.robust")
    # A folder of that name is a tokenizer like any other.
    wants_bytes = values.get("model.tokenizer") == BYTES and not os.path.isdir(BYTES)
    if wants_bytes:
        if values.keys() & {"model.name", "model.init_from"}:
            raise UsageError("--tokenizer bytes is only for a new built-in model; leave it out, or give --preset")
        del values["model.tokenizer"]
    own = frozenset(values)
    return Draft(
        values,
        own,
        assigned=own.intersection(assigned),
        lr=lr,
        tokens=arguments.get("tokens"),
        epochs=arguments.get("epochs"),
        peers=arguments.get("peers"),
        wants_bytes=wants_bytes,
        has_link=has_link,
    )


def private_by_default(draft: Draft) -> Draft:
    """Return the draft of a run by link, unless it says who may join."""
    if admission.KEY in draft.values:
        return draft
    return replace(draft.with_defaults({admission.KEY: "ticket"}), has_link=True)
