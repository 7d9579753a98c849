"""The options that cap the bandwidth of a node or an observer."""

from __future__ import annotations

from typing import Annotated

import typer

MaxUploadOption = Annotated[
    str | None,
    typer.Option(
        "--max-upload",
        envvar="ATOLL_MAX_UPLOAD",
        metavar="RATE",
        help="The most to send to other peers, such as 20Mbit or 2.5MB/s. \\[default: no cap]",
        show_default=False,
    ),
]
MaxDownloadOption = Annotated[
    str | None,
    typer.Option(
        "--max-download",
        envvar="ATOLL_MAX_DOWNLOAD",
        metavar="RATE",
        help="The most to receive from other peers. \\[default: no cap]",
        show_default=False,
    ),
]
