"""Finds the files that are saved with web pages and hold no text of theirs: styles, scripts, pictures and frames."""

import os
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from urllib.parse import unquote

from atoll.node.data.formats.streams import Source, head_of
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.printable import printable
from atoll.protocol.base.units import human_bytes

from .candidates import Candidate

AS_SOURCE = "to train on HTML as source code, add --set data.scripts=true"
_SOURCE_SUFFIXES = (".html", ".htm", ".xhtml")
_FOLDER = re.compile(
    r"(.+)[_.-](files|Dateien|fichiers|archivos|arquivos|ficheiros|bestanden|file|filer|pliki|soubory|tiedostot|"
    r"elemei|dosyalar|fld)"
)
"""The folder that a browser or Word saves beside a page, in several languages."""
_REFERENCE = re.compile(
    r"""(?i)<(?:link|script|img)\b[^<>]{0,500}?\s(?:href|src)\s*=\s*["']([^"'<>?#:]{1,500})["'?#]"""
)
_CODE_SUFFIXES = (".css", ".js", ".mjs", ".svg")
_OF_A_SITE = re.compile(
    r"(?i).*\.(css|[cm]?js|(css|[cm]?js)\.map|svg|webmanifest|js\.license\.txt)(\.gz)?"
    r"|(.*/)?(_static|_sources|_next|_astro|pagefind)/.*"
    r"|(.*/)?(sitemap[\w-]*\.xml(\.gz)?|robots\.txt|(search|lunr)[\w.-]*\.json|(site\.|asset-)?manifest\.json)"
)
"""What a site's generator writes beside the pages. Sphinx's ``_sources`` repeats them, with their comments."""


def is_source(file: Candidate, config: DataConfig) -> bool:
    """Return whether a file is HTML that the run takes as source code."""
    return bool(config.scripts) and file.name.lower().endswith(_SOURCE_SUFFIXES)


def files_of_pages(files: Sequence[Candidate], pages: Sequence[Candidate]) -> set[str]:
    """Return the names of the files in a page's own folder, and of the style sheets and scripts that it loads.

    A file that the user has named is never among them.
    """
    page_paths = [page.path for page in pages if page.path]
    if not page_paths:
        return set()
    stems = {path.with_suffix("") for path in page_paths}
    loaded = {target for path in page_paths for target in _loaded_by(path)}
    # The page may have been renamed. A script in its folder then shows whose folder that is.
    with_scripts = {target.parent for target in loaded if target.name.endswith((".css", ".js", ".download"))}

    def is_of_a_page(folder: Path) -> bool:
        found = _FOLDER.fullmatch(folder.name)
        return found is not None and (folder in with_scripts or folder.parent / found[1] in stems)

    names = set()
    for file in files:
        if file.path is None or file.is_named:
            continue
        folders = file.path.parents[: file.within.count("/")]
        if any(map(is_of_a_page, folders)) or (file.path in loaded and file.path.suffix in _CODE_SUFFIXES):
            names.add(file.name)
    return names


def files_of_sites(files: Sequence[Candidate], pages: Sequence[Candidate]) -> set[str]:
    """Return the names of the scripts, styles and search indexes in and below the folders of pages.

    Most of them are loaded by other scripts, so no page names them. A folder with ``package.json`` is source code.
    """
    folders = {page.path.parent for page in pages if page.path}
    sites = {folder for folder in folders if not (folder / "package.json").exists()}
    found = (file for file in files if file.path and not file.is_named and sites.intersection(file.path.parents))
    return {file.name for file in found if _OF_A_SITE.fullmatch(file.within)}


def code_warnings(files: Sequence[Candidate], pages: Collection[Path]) -> list[str]:
    """Return a warning if the scripts and styles among the used files outweigh the text of the pages."""
    text = sum(file.size for file in files if file.original in pages)
    code = [file for file in files if file.name.endswith(_CODE_SUFFIXES) and not file.is_named]
    size = sum(file.size for file in code)
    if not 0 < text < size:
        return []
    largest = max(code, key=lambda file: file.size)
    return [
        f"the web pages give {human_bytes(text)} of text, but {human_bytes(size)} of scripts and styles are trained "
        f"too, such as {printable(largest.name)}; unless you want that, move them out of the folder for a new run"
    ]


def _loaded_by(page: Path) -> list[Path]:
    head = head_of(Source(page.name, page)).decode(errors="replace")
    return [Path(os.path.normpath(page.parent / unquote(name))) for name in _REFERENCE.findall(head)]
