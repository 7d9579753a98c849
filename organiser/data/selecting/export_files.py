"""Finds the folders of unpacked chat exports, and the files in them that are not conversations.

A vendor adds files without notice, so in such a folder only conversations are used. The names in this module never
allow a file. They recognise a folder that lacks the conversations, and the vendor's files among named ones.
"""

import contextlib
import functools
import os
import re
from collections.abc import Collection, Sequence
from pathlib import Path

from atoll.node.data.formats.streams import peek

from ..conversion.store import CHAT_EXPORT, kind_of
from .candidates import Candidate

NOT_CONVERSATIONS = "in a chat export, but not its conversations"

_UUID = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_ID = r"(?![A-Z]?[a-z]+\b)[A-Za-z0-9]{20,}"
"""The id of an upload or an account: 22 to 32 random letters and digits, and so no word."""
_COPY = r"( ?\(\d+\)| \d+)?"
"""What a browser or an unpacker adds to a name that is taken."""
_CONVERSATIONS = re.compile(rf"conversations(-\d+)?{_COPY}\.json")
_ARCHIVE = re.compile(rf"\w+-\d{{3}}{_COPY}")
"""The folder of one of several archives, such as memories-000."""
_PORTAL = "User Online Activity"
"""The folder in which OpenAI's privacy portal puts the archive of the conversations."""
_SIGNS = {
    re.compile(rf"memories{_COPY}(\.json)?"): re.compile(rb'"(conversations_memory|project_memories|memory_files)"'),
    re.compile(rf"projects{_COPY}(\.json)?"): re.compile(rb'(?s)"is_starter_project"|"prompt_template".*"docs"'),
    re.compile(r"users?\.json"): re.compile(rb'"(verified_phone_number|chatgpt_plus_user)"'),
    re.compile(r"manifest-.*\.json"): re.compile(rb'"export_url"'),
    re.compile(r"chat\.html"): re.compile(rb"<title>ChatGPT Data Export"),
}
"""Names of files and folders that anybody may use, and the content with which they belong to an export."""
_SAMPLED = 3
"""The files of such a folder that are looked into."""
_VENDORS_FOLDER = re.compile(rf"(design_chats|reflections){_COPY}")
"""Folders that belong to an export if an entry is named by an id."""
_VENDORS_FILE = re.compile(
    rf"(textdocs/|file[-_]{_ID}|user-{_ID}|dalle-generations/|{_UUID}/|(artifacts|claude_code_cloud)/.*\.json$).*"
    rf"|(memories|projects|design_chats|reflections|artifacts){_COPY}/{_UUID}.*"
    rf"|(conversations|memories|projects|light_metadata|design_chats|feedback|frames|claude_code_cloud)-\d+{_COPY}/.*"
    rf"|({_PORTAL}|User Profile|Contact Info)/.*|chat\.html|manifest-{_UUID}.*|{_CONVERSATIONS.pattern}"
    r"|(users?|user_settings|login_history|memories|projects|export_manifest|library_files|message_feedback|ads|sora"
    r"|model_comparisons|shared_conversations|group_chats|shopping|codex|conversation_asset_file_names)\.json"
)
"""Paths within an export that are known to be the vendor's."""


def rest_of_exports(files: Sequence[Candidate], conversations: Collection[Path]) -> dict[str, Path]:
    """Return the folder of the export for each local file that must be left out, by the file's name.

    A file or folder that the user has named within an export is the user's own, unless it is known to be the vendor's,
    or is named together with such a file. The shell does the latter for ``export/*``.

    Args:
        files: The files of the data.
        conversations: The paths of those that hold an export's conversations.
    """
    paths = {file.name: file.path for file in files if file.path and file.path not in conversations}
    real = {folder: Path(os.path.realpath(folder)) for folder in {path.parent for path in paths.values()}}
    exports, spread = _export_folders({*real, *real.values()}, {path.parent for path in conversations})
    if not exports:
        return {}

    @functools.cache
    def around(folder: Path) -> list[Path]:
        return [export for export in (folder, *folder.parents) if export in exports]

    named = {file.name: Path(str(file.path) if file.is_named else file.nearest_root or file.root) for file in files}
    rest = {}
    globbed: set[Path] = set()
    for name, path in paths.items():
        for place in (path, real[path.parent] / path.name):
            for export in around(place.parent):
                if _VENDORS_FILE.fullmatch(place.relative_to(export).as_posix()):
                    rest[name] = export
                    whole = {export} | ({export.parent} & spread)
                    globbed |= {folder for folder in whole if not folder.is_relative_to(named[name])}
    for name, path in paths.items():
        for export in around(path.parent):
            if export in globbed or export.is_relative_to(named[name]):
                rest[name] = export
    return rest


def is_vendors_name(name: str) -> bool:
    """Return whether a path ends like one of the files that exports are known to have."""
    return any(map(_VENDORS_FILE.fullmatch, _path_ends(name)))


def _path_ends(name: str) -> list[str]:
    """Return a/b/c, b/c and c for a/b/c."""
    parts = name.split("/")
    return ["/".join(parts[start:]) for start in range(len(parts))]


def _export_folders(folders: set[Path], with_conversations: set[Path]) -> tuple[set[Path], set[Path]]:
    """Return the exports among ``folders`` and above them, and those of them that have a subfolder for each archive.

    Files outside the data count too, because the user may have named only a part of an export.
    """
    folders = folders | with_conversations
    entries = {folder: _entries(folder) for folder in folders.union(*(folder.parents for folder in folders))}
    archives = {folder / name for folder, names in entries.items() for name in names if _ARCHIVE.fullmatch(name)}
    entries |= {archive: _entries(archive) for archive in archives - entries.keys()}

    with_conversations = with_conversations | {folder for folder in entries if _has_chats(folder, entries[folder])}
    exports = with_conversations | {folder for folder in entries if _has_sign(folder, entries[folder])}
    # Each archive may have been unpacked into its own folder. The next one beside them may be of an unknown kind.
    above_archives = {folder.parent for folder in exports & archives}
    above_conversations = {folder.parent for folder in with_conversations}
    above_other_parts = {folder.parent for folder in exports - with_conversations}
    spread = above_archives | (above_conversations & above_other_parts)
    return exports | spread, spread


def _entries(folder: Path) -> list[str]:
    with contextlib.suppress(OSError):
        return sorted(name for name in os.listdir(folder) if not name.startswith("."))
    return []


def _has_chats(folder: Path, names: Sequence[str]) -> bool:
    paths = (folder / name for name in names if _CONVERSATIONS.fullmatch(name))
    return any(os.path.isfile(path) and kind_of(path) is CHAT_EXPORT for path in paths)


def _has_sign(folder: Path, names: Sequence[str]) -> bool:
    for pattern, content in _SIGNS.items():
        for name in filter(pattern.fullmatch, names):
            path = folder / name
            inner = [path / entry for entry in _entries(path) if entry.endswith(".json")]
            if any(content.search(peek(file)) for file in inner[:_SAMPLED] or [path]):
                return True
    entries = (entry for name in filter(_VENDORS_FOLDER.fullmatch, names) for entry in _entries(folder / name))
    return _PORTAL in names or any(re.match(_UUID, entry) for entry in entries)
