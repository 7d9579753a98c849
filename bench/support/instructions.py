"""Builds short instructions of eight kinds from the standard library's source, its help topics and Unicode's names.

A function, sentence or character gives at most one example, so held-out examples do not repeat trained ones. The
examples depend on the version of Python.
"""

import ast
import random
import re
import sysconfig
import unicodedata
from collections.abc import Iterator
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

from .common import Row

OPTIONAL_FOLDERS = {"dist-packages", "idlelib", "site-packages", "test", "tkinter", "turtledemo"}
"""Not every installation of Python has the same files in these."""
MAX_CHARACTERS = 100
"""The longest prompt and completion together."""


class Example(NamedTuple):
    kind: str
    subject: str
    """What the example teaches. No two have the same."""
    prompt: str
    answer: str


def instructions(count: int, half: int = 0) -> list[Row]:
    """Return shuffled prompts and completions, from one half of all examples, 0 or 1.

    The kinds take turns while they last, so the plentiful ones do not dominate.

    Raises:
        ValueError: There are too few examples.
    """
    generator = random.Random(0)
    found = [*_from_source(), *_from_topics(), *_from_unicode()]
    generator.shuffle(found)
    kinds: dict[str, list[Row]] = {}
    seen: set[str] = set()
    for kind, subject, prompt, answer in found:
        keys = {" ".join(re.findall(r"[a-z0-9]+", subject.lower())), prompt}
        if len(prompt + answer) <= MAX_CHARACTERS and seen.isdisjoint(keys):
            seen |= keys
            kinds.setdefault(kind, []).append({"prompt": prompt, "completion": f" {answer}"})
    halves = [rows[half::2] for rows in kinds.values()]
    rows = [row for turn in zip_longest(*halves) for row in turn if row is not None][:count]
    if len(rows) < count:
        raise ValueError(f"there are only {len(rows)} examples, but {count} are needed")
    generator.shuffle(rows)
    return rows


def _from_source() -> Iterator[Example]:
    root = Path(sysconfig.get_path("stdlib"))
    generator = random.Random(0)
    for path in sorted([*root.glob("*.py"), *root.glob("*/*.py")]):
        if path.parent.name in OPTIONAL_FOLDERS:
            continue
        module = path.relative_to(root).parts[0].removesuffix(".py")
        for node in ast.walk(ast.parse(path.read_bytes())):
            match node:
                case ast.FunctionDef() if not node.name.startswith("__"):
                    if examples := list(_from_function(module, node)):
                        yield generator.choice(examples)
                case ast.Raise(exc=ast.Call(func=ast.Name(id=error), args=[ast.Constant(value=str(message))])):
                    yield from _from_error(error, message, generator)


def _from_function(module: str, function: ast.FunctionDef) -> Iterator[Example]:
    name = function.name.strip("_")
    summary = " ".join((ast.get_docstring(function) or "").partition("\n\n")[0].split())
    arguments = [argument.arg for argument in function.args.args if argument.arg not in ("self", "cls")]
    if len(summary.split()) >= 4:
        yield Example("describe", summary, f"What does {module}.{name} do?", summary)
        yield Example("name", summary, f'Name a function for "{summary}":', name)
    elif len(arguments) >= 2:
        yield Example("arguments", name, f"List the arguments of {module}.{name}:", ", ".join(arguments))
    elif name.count("_") >= 2:
        yield Example("rewrite", name, f"Write {name} in CamelCase:", name.title().replace("_", ""))


def _from_error(error: str, message: str, generator: random.Random) -> Iterator[Example]:
    words = message.split()
    if len(words) < 4:
        return
    if generator.random() < 0.5:
        yield Example("classify", message, f'Which exception says "{" ".join(words)}"?', error)
    else:
        shuffled = " ".join(generator.sample(words, len(words)))
        yield Example("order", message, f"Put in order: {shuffled} ->", " ".join(words))


def _from_topics() -> Iterator[Example]:
    from pydoc_data.topics import topics

    for text in topics.values():
        for paragraph in text.split("\n\n"):
            for clause in re.findall(r"\b[A-Z][a-z]+ [-\w \"()]+[.,;:]", " ".join(paragraph.split())):
                words = clause.split()
                if len(words) >= 7:
                    opening = " ".join(words[:4])
                    yield Example("continue", clause, f"Continue: {opening}", " ".join(words[4:]))


def _from_unicode() -> Iterator[Example]:
    for character in map(chr, range(0xA1, 0x2800)):
        if character.isprintable() and (name := unicodedata.name(character, "")):
            yield Example("character", name, f"What is {character} called?", name.lower())
