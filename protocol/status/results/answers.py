"""The organiser's prompts and the model's answers to them, as files in an observer's state folder."""

import contextlib
import logging
import re
from pathlib import Path
from typing import Any

import msgspec

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.filesystem import set_aside
from atoll.protocol.base.printable import readable
from atoll.protocol.base.state_folder import OBSERVER_FOLDER
from atoll.protocol.watch.prompts import MAX_BYTES, MAX_TEXT, Prompt, Prompts, Turn

PROMPTS_FILE = "prompts.json"
"""An observer answers only if it has this file. ``null`` in it stands for the default prompts."""
ANSWERS_FILE = "answers.json"
_UNREADABLE = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\ufffd]")
"""Control codes, and the sign for bytes that form no character."""
NOISE = "(random characters)"
NOISE_SHARE = 0.2
"""An answer is noise if more of its characters are unreadable. Random bytes give about half."""


class Answer(msgspec.Struct, frozen=True):
    prompt: Prompt
    first: str | None
    """What the first model wrote, or None if the observer lacks its weights."""
    current: str


class Answers(msgspec.Struct, frozen=True):
    outer_step: int
    rows: list[Answer]


def keep_users_file(path: Path, kind: Any) -> None:
    """Set a file aside, unless it is a value of the type ``kind`` as atoll encodes it.

    A field that an earlier release did not write must default to ``UNSET``, or that release's files are set aside.
    """
    if not path.exists():
        return
    with path.open("rb") as file:
        content = file.read(MAX_BYTES)
    with contextlib.suppress(ValueError, RecursionError, msgspec.DecodeError):
        as_written = msgspec.json.decode(content)
        as_atoll_writes = msgspec.json.decode(msgspec.json.encode(msgspec.json.decode(content, type=kind)))
        # Values are compared instead of bytes, because a float field may have been written as 4 or as 4.0.
        if as_written == as_atoll_writes and msgspec.json.encode(as_written) == content:
            return
    logging.getLogger(__name__).warning("%s", set_aside(path))


def write_prompts(folder: Path, prompts: list[Prompt] | None) -> None:
    """Give an observer new prompts, and take the answers to its old ones off the page. Raises :class:`OSError`."""
    if (folder / PROMPTS_FILE).exists() and read_prompts(folder) == prompts:
        return
    folder.mkdir(parents=True, exist_ok=True)
    keep_users_file(folder / PROMPTS_FILE, Prompts | None)
    keep_users_file(folder / ANSWERS_FILE, Answers)
    replace_file(folder / PROMPTS_FILE, msgspec.json.encode(prompts))
    (folder / ANSWERS_FILE).unlink(missing_ok=True)


def replace_prompts(server_folder: Path, prompts: list[Prompt]) -> bool:
    """Give a server's observer new prompts. Return False if it answers none, or if they cannot be written."""
    observer = server_folder / OBSERVER_FOLDER
    if not (observer / PROMPTS_FILE).exists():
        return False
    try:
        write_prompts(observer, prompts)
    except OSError:
        return False
    return True


def read_prompts(folder: Path) -> list[Prompt] | None:
    """Return an observer's prompts, or None for the default ones. A missing or damaged file holds no prompt."""
    with contextlib.suppress(OSError, ValueError), (folder / PROMPTS_FILE).open("rb") as file:
        prompts: list[Prompt] | None = msgspec.json.decode(file.read(MAX_BYTES), type=Prompts | None)
        return prompts
    return []


def write_answers(folder: Path, answers: Answers) -> None:
    """Store the answers. Raises :class:`OSError`."""
    keep_users_file(folder / ANSWERS_FILE, Answers)
    replace_file(folder / ANSWERS_FILE, msgspec.json.encode(answers))


def read_answers(folder: Path) -> Answers | None:
    """Return the answers in an observer's folder, or in that of the server that runs the observer."""
    for path in (folder / ANSWERS_FILE, folder / OBSERVER_FOLDER / ANSWERS_FILE):
        with contextlib.suppress(OSError, ValueError), path.open("rb") as file:
            return msgspec.json.decode(file.read(MAX_BYTES), type=Answers)
    return None


def shown_answers(answers: Answers | None, outer_step: int) -> dict[str, Any] | None:
    """Return the field ``answers`` of ``/api/run``. Those of a later outer step may be abandoned, and are left out."""
    if answers is None or not answers.rows or answers.outer_step > outer_step:
        return None
    rows = []
    for answer in answers.rows:
        texts = {
            "prompt": _as_text(answer.prompt.content),
            "reference": answer.prompt.reference,
            "first": answer.first and _unless_noise(answer.first),
            "current": _unless_noise(answer.current),
        }
        rows.append({name: text and readable(text.strip())[:MAX_TEXT] for name, text in texts.items()})
    return {"outer_step": answers.outer_step, "rows": rows}


def _unless_noise(answer: str) -> str:
    """Replace what an untrained model writes. One unreadable character can be that at which an answer was cut."""
    unreadable = len(_UNREADABLE.findall(answer))
    return NOISE if unreadable > max(NOISE_SHARE * len(answer), 2) else answer


def _as_text(content: str | tuple[Turn, ...]) -> str:
    if isinstance(content, str):
        return content
    if len(content) == 1:
        return content[0].content
    return "\n".join(f"{turn.role}: {turn.content}" for turn in content)
