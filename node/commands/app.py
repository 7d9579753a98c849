"""Registers the node's commands with the application. Each command has a module of its own.

No command module imports anything heavy at its top, so that ``atoll --help`` answers at once. Commands return their
exit code, and ``atoll.__main__`` is the only place where errors become messages.
"""

from __future__ import annotations

import typer

from .anchor import anchor, delegate
from .compare import compare
from .data import data_app
from .doctor import doctor
from .export import export
from .generate import generate
from .lenient import LenientGroup
from .manifest import manifest_app
from .node import node
from .observe import observe
from .plan import plan
from .status import status
from .swarm import swarm
from .ticket import ticket_app
from .verify import verify


def register(app: typer.Typer) -> None:
    """Add the node's commands to the application, and make the options of all its commands lenient."""
    app.info.cls = LenientGroup
    app.command(rich_help_panel="Take part")(node)
    app.command(rich_help_panel="Take part")(status)
    app.command(rich_help_panel="Take part")(doctor)
    app.command(rich_help_panel="Try it")(swarm)
    app.command(rich_help_panel="Try it")(compare)
    app.command(rich_help_panel="Try it")(generate)
    app.command(rich_help_panel="Organise a run")(plan)
    app.command(rich_help_panel="Organise a run")(observe)
    app.command(rich_help_panel="Organise a run")(anchor)
    app.command("anchor delegate", rich_help_panel="Organise a run")(delegate)
    app.command(rich_help_panel="Organise a run")(verify)
    app.command(rich_help_panel="Organise a run")(export)
    app.add_typer(data_app, name="data", rich_help_panel="Organise a run")
    app.add_typer(manifest_app, name="manifest", rich_help_panel="Organise a run")
    app.add_typer(ticket_app, name="ticket", rich_help_panel="Organise a run")
