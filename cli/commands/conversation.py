"""The conversation that ``atoll generate --chat`` holds in a terminal."""

import contextlib
import importlib
from collections.abc import Callable, Generator

import typer

from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.errors import DataError
from atoll.protocol.base.printable import readable, repair_text

Messages = list[dict[str, str]]

HELP = "Type a message. /clear starts a new conversation, Ctrl-C stops an answer, and /exit or Ctrl-D ends."


def converse(reply: Callable[[Messages], Generator[str]], opening: Messages) -> None:
    """Read messages and print the answers until the user leaves.

    Args:
        reply: Yields the answer to a conversation in pieces.
        opening: The system message, if there is one.
    """
    with contextlib.suppress(ImportError):
        importlib.import_module("readline")  # It gives input() a history and the arrow keys.
    typer.echo(HELP, err=True)
    messages = opening
    while True:
        try:
            text = repair_text(input("> ")).strip()
        except EOFError, KeyboardInterrupt:
            typer.echo()
            return
        if text in ("/exit", "/quit", "/bye"):
            return
        if text == "/clear":
            messages = opening
        elif text in ("/help", "/?"):
            typer.echo(HELP, err=True)
        elif text:
            asked = [*messages, {"role": "user", "content": text}]
            answer = _print_answer(reply(asked))
            if answer:
                messages = [*asked, {"role": "assistant", "content": answer}]


def _print_answer(pieces: Generator[str]) -> str:
    """Print an answer while it is generated, and return as much as was printed."""
    answer = ""
    try:
        with contextlib.closing(pieces), contextlib.suppress(KeyboardInterrupt):
            for piece in pieces:
                typer.echo(readable(piece), nl=False)
                answer += piece
    except DataError as error:
        print_warning(f"{error}; /clear starts a new conversation")
    typer.echo("\n")
    return answer
