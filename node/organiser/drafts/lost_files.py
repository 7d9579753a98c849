"""Names the files of which a signed run below ``data.sampling = 3`` holds out much, for ``atoll manifest check``."""

from __future__ import annotations

from pathlib import Path

from atoll.node.data import load
from atoll.node.data.converted_files import locate_copy
from atoll.node.data.counting import open_index_counter
from atoll.node.data.index import Index
from atoll.node.data.losses import describe_losses, loss_warnings
from atoll.node.data.pinning import read_pinned
from atoll.node.data.tokens.tokenizer import load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.node.models.files import looking_in
from atoll.protocol.sync.file_list import local_paths, parse_index
from atoll.protocol.sync.files import files_beside

from .given import Tables
from .summaries import Notes


def lost_file_notes(tables: Tables, file: Path) -> Notes:
    """List the files that lose more than a quarter. The data of the manifest in ``file`` must be on this machine."""
    data = tables.data.located(files_beside(file))
    if data.spares_files or data.source not in ("text", "files"):
        return Notes()
    if data.source == "text":
        lost = load(data, tables.model.context).lost
        warnings = []  # They are among those of `data_use`.
    else:
        lost = _lost_of_index(tables, files_beside(file))
        warnings = loss_warnings(lost)
    lines = [f"never trained: {loss}" for loss in describe_losses(lost)]
    return Notes(lines, [f"{file}: {warning}" for warning in warnings])


def _lost_of_index(tables: Tables, folder: Path) -> dict[str, float]:
    """Use the pinned index, because a new survey of the same folder may choose other files than its release did."""
    data = tables.data.located(folder)
    content = read_pinned(data, folder / str(data.files))
    if content is None:
        return {}
    paths = locate_copy(parse_index(content), local_paths(data.path, data.val_path), folder=folder)
    with looking_in(folder):
        tokenizer = load_tokenizer(spec_of(tables.model).tokenizer_folder())
    with open_index_counter(Index.decode(content), paths, data, tokenizer, tables.model.context) as (shards, _):
        return shards.large_losses()
