"""Declares command-line options, and holds those that the node's commands share with ``atoll bootstrap``."""

from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer


def option(
    names: str,
    help: str,
    metavar: str | None = None,
    *,
    env: bool = False,
    group: str | None = None,
    default: str | None = None,
    **settings: Any,
) -> Any:
    """Return a ``typer.Option``.

    Args:
        names: The flags, separated by spaces.
        help: The description. ``-h`` shows only its first sentence.
        metavar: What stands for the value. A number in ``SECONDS``, ``MINUTES``, ``DAYS`` or ``GB`` accepts units.
        env: Also read the variable that is named after the first flag, such as ``ATOLL_DATA_CACHE``.
        group: The heading under which ``--help`` lists the option.
        default: The default in words, if the parameter's own default does not explain it.
        settings: Further arguments of ``typer.Option``.
    """
    flags = names.split()
    if env:
        name = flags[0].partition("/")[0].removeprefix("--")
        settings.setdefault("envvar", "ATOLL_" + name.upper().replace("-", "_"))
    return typer.Option(
        *flags, help=help, metavar=metavar, rich_help_panel=group, show_default=default or True, **settings
    )


network_option = partial(option, env=True, group="Network")
monitoring_option = partial(option, env=True, group="Monitoring")

JsonOption = Annotated[bool, option("--json", "Print one JSON object, for scripts.")]
StateOption = Annotated[
    Path | None,
    option("--state", "The state folder.", "DIR", env=True, default="one per run in ~/.local/state/atoll"),
]
ListenOption = Annotated[
    list[str] | None,
    network_option(
        "--listen",
        "Where to accept connections, such as 31337. Also [::]:31337 or a multiaddress; repeatable.",
        "[IP:]PORT",
        default="any free port",
    ),
]
AnnounceOption = Annotated[
    list[str] | None,
    network_option("--announce", "Where others reach this machine. Also a multiaddress; repeatable.", "HOST:PORT"),
]
UpnpOption = Annotated[bool, network_option("--upnp/--no-upnp", "Ask the router to forward ports.")]
MaxUploadOption = Annotated[
    str | None, network_option("--max-upload", "The most to send, such as 20Mbit or 2.5MB/s.", "RATE", default="no cap")
]
MaxDownloadOption = Annotated[
    str | None, network_option("--max-download", "The most to receive.", "RATE", default="no cap")
]
HttpOption = Annotated[
    str | None,
    monitoring_option(
        "--http", "Serve the web page, JSON API and metrics here. The host defaults to 127.0.0.1.", "[HOST:]PORT"
    ),
]

page_option = partial(option, env=True, group="Web page")
DescriptionOption = Annotated[str | None, page_option("--description", "What the run is for.", "TEXT")]
ContactOption = Annotated[str | None, page_option("--contact", "A URL or email address.", "TEXT")]
HardwareOption = Annotated[
    str | None, page_option("--hardware", "What a node needs, such as 'a GPU with 12 GB'.", "TEXT", default="estimated")
]
InstallOption = Annotated[
    str | None,
    page_option(
        "--install",
        "The git URL or archive that volunteers install.",
        "URL",
        default="this copy's origin",
    ),
]
InvitationOption = Annotated[
    str | None,
    page_option("--invitation", "Show it to every visitor.", "INVITATION"),
]
