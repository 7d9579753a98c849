"""Sphinx's settings for the manual, which `make docs` builds from the Markdown of the whole repository.

The pages are written for GitHub. What only Sphinx understands, the navigation and the API reference, is added here.
"""

import re
import shutil
from pathlib import Path
from typing import Any

from docutils import nodes
from pygments.lexers.special import TextLexer
from sphinx import addnodes
from sphinx.application import Sphinx

import atoll

TREE = Path(__file__).resolve().parents[2]
FOLDERS = ("docs", "bench", "examples")

NAVIGATION = {
    "New to atoll": ["docs/alternatives", "docs/try", "docs/how-it-works", "docs/reference/results"],
    "For volunteers": ["docs/volunteer", "docs/troubleshooting"],
    "For organisers": ["docs/host", "docs/models", "docs/data", "docs/pretrain", "docs/operate", "docs/tune",
                       "docs/large-models", "docs/security"],
    "For programmers": ["docs/own-loop", "examples/README", "docs/reference/python", "docs/reference/api"],
    "For everyone": ["docs/reference/README", "CHANGELOG", "SECURITY"],
    "For contributors": ["CONTRIBUTING", "docs/dev/architecture", "docs/spec/protocol", "bench/README"],
}  # fmt: skip
"""The sidebar, by reader. The build fails if a page is neither here nor below one of the next."""
PARENTS = {
    "docs/reference/README": "docs/reference",
    "CONTRIBUTING": "docs/dev",
    "docs/spec/protocol": "docs/spec",
    "bench/README": "bench",
}
"""The pages below which the sidebar lists the rest of a folder."""
API_PAGE = "docs/reference/api"
FOREIGN_BASES = "object, BaseException, Callback, TrainerCallback"
"""The reference leaves out what atoll's classes inherit from Python, Lightning and transformers."""

project = "atoll"
release = atoll.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
root_doc = "README"
source_suffix = {".md": "markdown"}
exclude_patterns = [path.name for path in TREE.iterdir() if path.is_dir() and path.name not in FOLDERS]
include_patterns = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", *(f"{name}/**" for name in FOLDERS)]

smartquotes = False  # They would turn the two hyphens of an option into a dash.
myst_heading_anchors = 6
# GitHub shows these as plain text. MyST would drop a line that starts with a percent sign, for example.
myst_disable_syntax = ["myst_line_comment", "myst_block_break", "myst_target", "myst_role"]

napoleon_numpy_docstring = False
autodoc_inherit_docstrings = False
autodoc_member_order = "bysource"
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented_params"
autodoc_preserve_defaults = True
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"atoll {release}"
html_static_path = ["static"]
html_css_files = ["manual.css"]
html_search_scorer = str(Path(__file__).with_name("scorer.js"))
html_copy_source = False
html_show_copyright = False
html_use_index = False


def toctree(pages: list[str], caption: str = "") -> str:
    options = [":hidden:", f":caption: {caption}"] if caption else [":hidden:"]
    return "\n".join(["", "```{toctree}", *options, *(f"/{page}" for page in pages), "```", ""])


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    if page == root_doc:
        source[0] += "".join(toctree(pages, reader) for reader, pages in NAVIGATION.items())
    elif page in PARENTS:
        in_folder = {name for name in app.env.found_docs if name.startswith(f"{PARENTS[page]}/")}
        source[0] += toctree(sorted(in_folder.difference(*NAVIGATION.values())))


def add_api(app: Sphinx, page: str, source: list[str]) -> None:
    if page != API_PAGE:
        return
    lines = ["", "```{eval-rst}", ".. currentmodule:: atoll"]
    for name in sorted(atoll.__all__, key=lambda name: (name[0].isupper(), name)):
        if isinstance(getattr(atoll, name), type):
            lines += ["", f".. autoclass:: {name}", "   :members:", f"   :inherited-members: {FOREIGN_BASES}"]
        else:
            lines += ["", f".. autofunction:: {name}"]
    source[0] += "\n".join([*lines, "```", ""])


def prepare_docstring(app: Sphinx, kind: str, name: str, member: Any, options: Any, lines: list[str]) -> None:
    """Link the pages that a docstring mentions, and keep napoleon from reading the text before a colon as a type."""
    lines[:] = [re.sub(r"\b(docs/[\w/-]+)\.md", r":doc:`/\1`", line) for line in lines]
    if kind in ("attribute", "property") and lines:
        lines[0] = f": {lines[0]}"


def hide_private_constructor(app: Sphinx, kind: str, name: str, *details: Any) -> tuple[str, None] | None:
    return ("", None) if name == "atoll.Run" else None  # Only `join` makes one.


def unlink_rest_of_tree(app: Sphinx, doctree: nodes.document) -> None:
    """Keep only the text of a link that works on GitHub alone: to a folder, or to a page of the test fixtures."""
    beside = Path(doctree["source"]).parent
    for link in list(doctree.findall(addnodes.pending_xref)):
        if link["reftype"] != "myst":
            continue
        is_folder = link["refdomain"] is None and (beside / link["reftarget"]).is_dir()
        is_fixture = link["refdomain"] == "doc" and link["reftarget"].startswith("tests/fixtures/")
        if is_folder or is_fixture:
            link.replace_self(link[0].children)


def write_index(app: Sphinx, error: Exception | None) -> None:
    if error is None:
        shutil.copyfile(app.outdir / f"{root_doc}.html", app.outdir / "index.html")


def setup(app: Sphinx) -> None:
    app.add_lexer("vectors", TextLexer)  # The specification's test vectors.
    app.connect("source-read", add_navigation)
    app.connect("source-read", add_api)
    app.connect("autodoc-process-docstring", prepare_docstring, priority=400)  # Before napoleon.
    app.connect("autodoc-process-signature", hide_private_constructor)
    app.connect("doctree-read", unlink_rest_of_tree)
    app.connect("build-finished", write_index)
