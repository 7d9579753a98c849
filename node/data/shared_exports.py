"""Finds the private parts of mail and chat exports in data that is already pinned, or that is taken whole as text."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Sequence
from pathlib import Path

from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.errors import DataError
from atoll.protocol.base.printable import printable
from atoll.protocol.base.units import several
from atoll.protocol.sync.file_list import local_paths, parse_index, parse_text_list, portable_name

from .candidates import Candidate
from .conversion.store import CHAT_EXPORT, is_converted_name, kind_of
from .export_files import path_ends, rest_by_names, rest_of_exports
from .own_files import listing
from .selection import local_candidates

_RAW_MAIL = re.compile(r"(?i)(\.eml|(^|[/.])mbox)$")
_CONVERTED_MAIL = re.compile(r"(?i)(\.eml\.txt|(^|[/.])mbox\.jsonl)$")


def refuse_exports(root: Path, names: Collection[str]) -> None:
    """Raise :class:`DataError` if the files with these names in the ``text`` source ``root`` have any of an export."""
    is_named = root.is_file()
    paths = {name: root if is_named else root / name for name in names}
    files = [Candidate(name, 0, path, is_named=is_named, root=str(root)) for name, path in paths.items()]
    conversations = [path for path in paths.values() if kind_of(path) is CHAT_EXPORT]
    private = [*conversations, *(paths[name] for name in rest_of_exports(files, set(conversations)))]
    if private:
        raise DataError(
            f"{printable(str(private[0]))} belongs to a chat export, and every node would get it as it is; move the "
            'export to another folder, or write source = "files" in [data], which uses only its conversations'
        )


def export_warnings(config: DataConfig, pinned: bytes | None, *, has_earlier_converters: bool = False) -> list[str]:
    """Return warnings on what a run shares of mail and chat exports, and a new one would not. ``pinned`` lists it."""
    if pinned is None or config.source not in ("files", "text"):
        return []
    files = parse_index(pinned) if config.source == "files" else []
    names = list(parse_text_list(pinned)) if config.source == "text" else [file.name for file in files]
    return _mail_warnings(names, has_earlier_converters) + _chat_warnings(config, names)


def _mail_warnings(names: Sequence[str], has_earlier_converters: bool) -> list[str]:
    mail = [name for name in names if _RAW_MAIL.search(name)]
    if has_earlier_converters:
        mail += [name for name in names if _CONVERTED_MAIL.search(name)]
    if not mail:
        return []
    return [
        f"this run may share spam, deleted mail, drafts, forwarded mail and private links from {listing(mail)}; "
        "everybody who can join the run can download them; a new run leaves them out"
    ]


def conversion_notes(config: DataConfig, pinned: bytes | None, stored: Path | None = None) -> list[str]:
    """Return how to read the text of a run that shares converted files.

    Args:
        config: The data.
        pinned: Its file list.
        stored: The folder of that text, if today's converters would not give it again.
    """
    if pinned is None or config.source != "files":
        return []
    if not any(is_converted_name(file.name) for file in parse_index(pinned)):
        return []
    action = f"run `{_saving_command(config)}`" if stored is None else f"read the files in {printable(str(stored))}"
    return [f"volunteers get the text of your documents; to check it for private parts, {action}"]


def _saving_command(config: DataConfig) -> str:
    """Return the command that writes what a run shares of its local files."""
    words = ["atoll", "data", "show", *map(str, local_paths(config.path))]
    for path in local_paths(config.val_path):
        words += ["--val-data", str(path)]
    settings = {"text_field": config.text_field, "columns": config.columns, "scripts": config.scripts and "true"}
    for key, value in settings.items():
        if value:
            words += ["--set", f"data.{key}={value}"]
    if not config.path:
        words.insert(3, "PATH")
    return printable(shlex.join([*words, "--save", "shared-text"]))


def _chat_warnings(config: DataConfig, names: Sequence[str]) -> list[str]:
    try:
        private = _private_files(local_candidates(local_paths(config.path), local_paths(config.val_path)), names)
    except DataError:  # The data is not on this machine.
        private = rest_by_names(names)
    if not private:
        return []
    return [
        f"this run shares {several(len(private), 'file')} from the folder of a chat export, where the account's "
        f"memories, projects and uploads are: {listing(private)}; everybody who can join the run can download them, "
        "and the model can repeat them; a new run leaves them out"
    ]


def _private_files(files: Sequence[Candidate], pinned: Sequence[str]) -> list[str]:
    """Return the pinned names of unconverted conversations among ``files``, and of the rest of their exports."""
    # Looking into every file would delay each start of a server with a large corpus.
    converted = {name.rpartition("/")[2].removesuffix(CHAT_EXPORT.suffix) for name in pinned if name.endswith("jsonl")}
    paths = [file.path for file in files if file.path]
    likely = [path for path in paths if path.name.startswith("conversations") or portable_name(path.name) in converted]
    conversations = {path for path in likely if kind_of(path) is CHAT_EXPORT}
    rest = rest_of_exports(files, conversations)
    if not rest and not conversations:
        return []

    # A pinned name is the path within a source, after a prefix that depends on the other sources.
    is_private: dict[str, bool] = {}
    for file in files:
        within = file.name if file.within == "." else portable_name(file.within)
        is_private[within] = is_private.get(within, True) and (file.name in rest or file.path in conversations)
        if file.path in conversations:
            is_private[within + CHAT_EXPORT.suffix] = False

    def judge(name: str) -> bool:
        originals = (name, name.rpartition(".")[0], name.rpartition("/")[0])  # As for a.pdf.txt and a.xlsx/Sheet.csv.
        ends = (end for original in originals for end in path_ends(original))
        return next((is_private[end] for end in ends if end in is_private), False)

    return list(filter(judge, pinned))
