"""Tells a data set, whose file names say what each file is for, from a folder of somebody's own files.

In the latter, "Training.md", "Dev/" and "Blood test results.csv" are only titles.
"""

import re
from collections import defaultdict
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Literal, NamedTuple

from atoll.node.data.formats.documents import format_of
from atoll.node.data.formats.streams import compression_of, plain_name

Split = Literal["train", "validation", "test"]
SPLITS: dict[str, Split] = {
    "train": "train", "training": "train", "val": "validation", "valid": "validation", "validation": "validation",
    "dev": "validation", "eval": "validation", "test": "test", "testing": "test",
}  # fmt: skip
MORE_SPLITS: dict[str, Split] = SPLITS | {"evaluation": "validation", "holdout": "test", "heldout": "test"}
"""The words that are also found in names such as testset and TestData."""
NEARLY_ALL = 0.9
"""Files that are named for training and for another split make a data set if they are this share of the files."""
LARGE_PART = 0.25
"""A train.txt makes a data set if it has this share of the bytes. The text from which it was cut may lie beside it."""
_CORPUS_SUFFIXES = (".txt", ".text", ".raw", ".tokens", "")
_TOPICS = ("Training", "Testing", "Dev", "Evaluation")


class _Mention(NamedTuple):
    """A component of a path that has the name of a split among its words."""

    split: Split
    component: str
    rest: tuple[str, ...]
    """Its other words."""


def words_of(component: str, *, is_wide: bool) -> list[str]:
    """Return the words in the name of a folder, or in that of a file without its suffix."""
    if is_wide:
        component = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", component).lower()  # TestData becomes test_data.
        component = re.sub(r"(h[eo]ld)[ _-]out", r"\1out", component)  # held-out becomes heldout.
        component = re.sub(r"(?<=[a-z])(sets?|data(set)?|split)(?![a-z])", "", component)  # testset becomes test.
    return [word for word in re.findall(r"[^\W\d_]+", component.lower()) if word not in ("of", "set", "data", "split")]


def named_for_splits(sizes: Mapping[str, int]) -> set[str]:
    """Return the files whose paths are meant to name a split, given the size of each file by its path."""
    if not re.search("|".join([*MORE_SPLITS, "hold", "held"]), "\n".join(sizes).lower()):
        return set()
    tables = {name: size for name, size in sizes.items() if format_of(name) != "text"}
    texts = {name: size for name, size in sizes.items() if name not in tables}
    named = _in_layout(sizes)
    if tables and texts:
        named |= _in_layout(texts)
    is_among_notes = len(tables) < len(texts) and sum(tables.values()) < sum(texts.values())
    if not is_among_notes:  # Tables are mostly written by programs, so only what reads like a title is one.
        named |= _in_layout(tables)
        named |= {name for name in tables if not all(map(_is_title, _mentions(name)))}
    return named


def components(name: str) -> list[str]:
    """Return the folders in a path, and then the name of its file without the suffixes of format and compression."""
    *folders, base = name.split("/")
    plain = PurePosixPath(base).stem if compression_of(base) else base
    return [*folders, PurePosixPath(plain).stem]


def _mentions(name: str) -> list[_Mention]:
    mentions = []
    for component in components(name):
        words = words_of(component, is_wide=True)
        rest = tuple(word for word in words if word not in MORE_SPLITS)
        mentions += [_Mention(MORE_SPLITS[word], component, rest) for word in words if word in MORE_SPLITS]
    return mentions


def _is_title(mention: _Mention) -> bool:
    return mention.component in _TOPICS or (" " in mention.component and bool(mention.rest))


def is_corpus(name: str) -> bool:
    return format_of(name) != "text" or PurePosixPath(plain_name(name)).suffix in _CORPUS_SUFFIXES


def _in_layout(sizes: Mapping[str, int]) -> set[str]:
    """Return the files that are named for a split, or none if the files as a whole do not look like a data set."""
    named = _deliberate(sizes)
    splits = {mention.split for mentions in named.values() for mention in mentions}
    has_splits = "train" in splits and len(splits) > 1
    if has_splits and len(named) >= NEARLY_ALL * len(sizes):
        return set(named)

    # Beside other files, only the spelling of programs counts: lower case, and no suffix of a note such as .md.
    training_bytes = 0
    for name, mentions in named.items():
        for mention in mentions:
            if not is_corpus(name) or " " in mention.component:
                continue
            words = set(re.findall(r"[^\W\d_]+", mention.component))
            if words & {"val", "valid", "validation"} and (name.count("/") <= 1 or has_splits):
                return set(named)
            if words & MORE_SPLITS.keys() and len(sizes) <= 2 * len(named):  # corpus.txt beside test.txt
                return set(named)
            if "train" in words:
                training_bytes += sizes[name]
    return set(named) if training_bytes >= LARGE_PART * sum(sizes.values()) else set()


def _deliberate(sizes: Mapping[str, int]) -> dict[str, list[_Mention]]:
    """Return the mentions that are a whole name, or all that tells a name from another, as in wiki.valid.txt."""
    mentions = {name: _mentions(name) for name in sizes}
    uses: dict[tuple[str, ...], set[Split | None]] = defaultdict(set)
    for name, found in mentions.items():
        uses[tuple(words_of(components(name)[-1], is_wide=True))].add(None)
        for mention in found:
            uses[mention.rest].add(mention.split)
    is_all_named = all(found and is_corpus(name) and " " not in name for name, found in mentions.items())
    deliberate = {
        name: [mention for mention in found if is_all_named or not mention.rest or len(uses[mention.rest]) > 1]
        for name, found in mentions.items()
    }
    return {name: found for name, found in deliberate.items() if found}
