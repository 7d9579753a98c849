"""Declares the options that set manifest fields, for ``atoll manifest new``, ``plan`` and ``swarm``.

Their choices and defaults come from the manifest's models, which take too long to import for every ``atoll --help``.
So an option is declared with its key alone, :func:`describe` completes it when its help is shown, and
:func:`atoll.organiser.drafts.from_flags.read_flags` checks its value.
"""

import re
from typing import Annotated, Any

from atoll.cli.options.option import option
from atoll.organiser.drafts.flags import FLAG_OF, FLAGS

TRAINING = "Training"
ROUNDS = "Rounds"
BATCH = "The sequences in one node's inner step."
QUORUM = "The fewest nodes in a round."
MAX_GROUP = "The most nodes in a round. Others stand by or take turns."


def setting(names: str, help: str = "", group: str | None = None, default: str | None = None, **limits: Any) -> Any:
    """Return the option of a flag in :data:`FLAGS`. Without ``help`` or ``default``, it shows those of its field."""
    key = FLAGS[re.split("[ /]", names)[0].removeprefix("--").replace("-", "_")]
    return option(names, help, key, group=group, default=default, **limits)


def describe(parameter: Any) -> None:
    """Complete the description, choices and default of an option that :func:`setting` has declared."""
    if (key := parameter.metavar) not in FLAG_OF:
        return
    from atoll.node.models.config import descriptions
    from atoll.organiser.drafts.settings import choices_of, default_of

    table, _, name = key.partition(".")
    text = parameter.help or descriptions()[table][name]
    parameter.help = f"{text[0].upper()}{text[1:].rstrip('.')}. Sets {key}."
    parameter.metavar = "|".join(choices_of(key)) or None
    if key == "access.admit":
        parameter.metavar += "|link"
    if not isinstance(parameter.show_default, str):
        parameter.show_default = default_of(key) or False


SetOption = Annotated[
    list[str] | None,
    option("--set", "Set a manifest field, as in round.quorum=3. Repeatable.", "TABLE.KEY=VALUE"),
]
LrOption = Annotated[
    float | None,
    option("--lr", "The peak learning rate.", group=TRAINING, default="depends on the run"),
]
ForceOption = Annotated[bool, option("--force", "Overwrite the file of --output.")]
AdmitOption = Annotated[
    str | None,
    setting(
        "--admit",
        "Who may join: anybody (open), listed peer ids, invited nodes (ticket), also strangers (earned), or holders "
        "of the link.",
    ),
]
