"""``atoll verify``: checks a run's history."""

from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.options.arguments import ReaderStateOption, TimeoutOption, print_json, warn_unused
from atoll.cli.options.option import JsonOption, option
from atoll.node.runtime.joining import names_run, read_address
from atoll.protocol.base.shutdown import run_to_end


def verify(
    ctx: typer.Context,
    source: Annotated[
        str,
        typer.Argument(metavar="SOURCE", help="A URL, address or @FILE, or the state folder of a server or a node."),
    ],
    no_replay: Annotated[
        bool, option("--no-replay", "Check only the signed rounds, and read no averages or checkpoints.")
    ] = False,
    complete: Annotated[
        bool, option("--complete", "Exit with code 10 unless every round from the first was checked.")
    ] = False,
    state: ReaderStateOption = None,
    timeout: TimeoutOption = 30.0,
    json: JsonOption = False,
) -> int:
    """Check a run's signed rounds, replay their averages, and print the tokens of each contributor.

    A server has the whole history, and a node only its latest rounds. A folder is not changed, and may be in use. The
    exit code is 0 if all that is stored is valid, 9 if something is not, 4 if nobody answers, and 6 if SOURCE is no
    state folder.

    Examples:

      atoll verify @address

      atoll verify /var/lib/atoll-bootstrap --complete --json
    """
    from atoll.organiser import verify as verifying
    from atoll.protocol.base.disk import temporary_folder

    address = read_address(source, state) if names_run(source) else None

    async def run() -> int:
        on_progress = verifying.progress_printer()
        if address is not None:
            with temporary_folder("atoll-verify-") as folder:
                verified = await verifying.verify_address(
                    address,
                    state or folder,
                    replay=not no_replay,
                    timeout=timeout,
                    on_progress=on_progress,
                )
        else:
            warn_unused(ctx, "unless SOURCE is a run address", "state", "timeout")
            verified = await verifying.verify_folder(Path(source), replay=not no_replay, on_progress=on_progress)
        if json:
            print_json(verified.to_json())
        else:
            typer.echo(verifying.render(verified, replay=not no_replay))
        return verified.exit_code(complete=complete)

    return run_to_end(run())
