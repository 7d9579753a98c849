"""Reads the prompts that the page shows, and gives them to a live run's servers for ``atoll run prompts``."""

import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from atoll.node.models.data_config import DataConfig
from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.errors import NetworkError, TransportError, UsageError
from atoll.protocol.base.printable import printable
from atoll.protocol.status.options import OFF
from atoll.protocol.sync.file_list import split_paths
from atoll.protocol.watch.prompts import MAX_BYTES, MAX_EXAMPLE, MAX_PROMPTS, MAX_TEXT, MAX_TURNS, Prompt

if TYPE_CHECKING:
    from atoll.node.data.formats.report import Report
    from atoll.protocol.rules.manifest import Manifest

_TABLES = (".csv", ".tsv", ".parquet", ".xlsx", ".yaml", ".yml")
_FORM = 'write one prompt on a line, as plain text or like {"prompt": "When is high water?", "reference": "At six."}'


def data_paths(manifest: Manifest) -> list[str]:
    """Return the paths of a run's training and validation data."""
    data = DataConfig.from_table(manifest.data).located()
    return split_paths(data.path) + split_paths(data.val_path)


def read_prompt_file(name: str, data: Iterable[str | Path] = (), manifest: Manifest | None = None) -> list[Prompt]:
    """Return the prompts in a file of text, JSON Lines or JSON, or none for ``off``. Warn of unused columns.

    Args:
        name: The file.
        data: The paths of the run's data, of which the file must not be a part.
        manifest: The run, whose ``data.columns`` apply to the rows.

    Raises:
        UsageError: The file cannot be used.
    """
    from atoll.node.data.formats.report import Report

    report = Report()
    columns = None if manifest is None else DataConfig.from_table(manifest.data).columns
    prompts = _read(name, data, columns or "", report)
    if report.unused:
        print_warning(f"{name}: the model does not see {', '.join(report.unused)}")
    return prompts


def check_prompt_file(name: str, data: Iterable[str | Path] = ()) -> None:
    """Raise those errors of :func:`read_prompt_file` that do not depend on the run."""
    from atoll.node.data.formats.report import Report

    is_stream = os.path.exists(name) and Path(name).is_fifo()
    if not is_stream:  # A pipe can be read only once.
        _read(name, data, None, Report())


def _read(name: str, data: Iterable[str | Path], columns: str | None, report: Report) -> list[Prompt]:
    """With None for the run's ``columns``, rows whose columns have unusual names are skipped."""
    from .prompt_rows import UnknownColumns, prompt_of

    if name == OFF:
        return []
    real = Path(os.path.realpath(name))
    if any(real.is_relative_to(os.path.realpath(path)) for path in data):
        raise UsageError(
            f"{name} is part of the run's data, which the page would show; write the prompts into a file elsewhere, or "
            "look at held-out rows with `atoll generate ADDRESS --held-out 5`"
        )
    rows = _rows(name)
    if not 1 <= len(rows) <= MAX_PROMPTS:
        raise UsageError(f"{name} has {len(rows):,} prompts; the page takes 1 to {MAX_PROMPTS}, or `off` for none")
    prompts = []
    for number, row in enumerate(rows, 1):
        try:
            prompts.append(prompt_of(row, columns or "", report))
        except RecursionError:
            raise UsageError(f"prompt {number} of {name} is nested too deeply; {_FORM}") from None
        except ValueError as error:
            if columns is None and isinstance(error, UnknownColumns):
                continue
            limits = (
                f"text of up to {MAX_TEXT:,} characters, in up to {MAX_TURNS} turns, and {MAX_EXAMPLE:,} with tools"
            )
            problem = f"must be {limits}" if isinstance(error, msgspec.ValidationError) else error
            raise UsageError(f"prompt {number} of {name} {problem}; {_FORM}") from None
    return prompts


def _rows(name: str) -> list[Any]:
    suffix = Path(name).suffix.lower()
    if suffix in _TABLES:
        raise UsageError(f"{name}: prompts cannot be read from a {suffix} file; {_FORM}")
    try:
        with open(name, "rb") as file:
            content = file.read(MAX_BYTES + 1)
        if len(content) > MAX_BYTES:
            raise UsageError(f"{name} is too large for the {MAX_PROMPTS} prompts that the page takes; specify another")
        text = content.decode("utf-16" if content.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig").strip()
    except OSError as error:
        raise UsageError(f"cannot read the prompts in {name}: {error.strerror}") from None
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        raise UsageError(f"{name} is not UTF-8 text; save it with that encoding")
    if suffix not in (".json", ".jsonl", ".ndjson") and not text.startswith(("{", '["', "[{", "[\n", "[\r")):
        lines = [line.strip() for line in text.splitlines() if line.strip()]
        if any(line.startswith('{"') for line in lines):
            raise UsageError(f"{name} mixes plain lines and JSON; write all prompts in one of these forms")
        return lines
    values: list[Any] = []
    position, decoder = 0, json.JSONDecoder()
    try:
        while position < len(text) and len(values) < 1000:
            value, end = decoder.raw_decode(text, position)
            values.append(value)
            position = len(text) - len(text[end:].lstrip())
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{name} is not valid JSON ({printable(str(error), 100)}); {_FORM}") from None
    is_array = len(values) == 1 and isinstance(values[0], list) and not _is_conversation(values[0])
    return values[0] if is_array else values


def _is_conversation(value: Any) -> bool:
    if not isinstance(value, list) or not value:
        return False
    return all(isinstance(turn, dict) and ("role" in turn or "from" in turn) for turn in value)


async def replace_prompts(
    address: str, folder: Path, timeout: float, *, quiet: bool, key: Path, file: str
) -> dict[str, Any]:
    """Give the prompts in ``file`` to all servers of a run, and return the output of ``--json``.

    Raises:
        UsageError: The file cannot be used, the key is not the owner's, or no server has an observer.
        NetworkError: No server answers.
    """
    from atoll.node.lookup.run_client import RunClient
    from atoll.protocol.watch.hosted_links import owners_key
    from atoll.protocol.watch.prompt_requests import send_prompts
    from atoll.protocol.wire.address import RunAddress, peer_of
    from atoll.protocol.wire.identity import load_identity

    check_prompt_file(file)  # A mistake in it is reported before anything is dialled.
    key = owners_key(key, address)
    run, owner = RunAddress.parse(address), load_identity(key)
    client = await RunClient.open(run, folder, timeout, quiet=quiet, owner=owner)
    try:
        phase = (await client.phases(timeout)).newest
        if owner.peer_id != phase.first.owner:
            raise UsageError(f"{key} is the key of {owner.peer_id}, and the run belongs to {phase.first.owner}")
        prompts = read_prompt_file(file, data_paths(phase.manifest), phase.manifest)
        results: dict[str, str] = {}
        for text in phase.address(run).peers:
            client.transport.learn(peer_of(text), [text.rpartition("/p2p/")[0]])
        for server in phase.address(run).peer_ids:
            try:
                is_taken = await send_prompts(client.transport, owner, phase.first, server, prompts)
            except TransportError:
                results[server] = "unreachable"
            else:
                results[server] = "taken" if is_taken else "refused"
    finally:
        await client.close()
    if "taken" in results.values():
        return {"run_id": phase.first.run_id.hex(), "prompts": len(prompts), "servers": results}
    if "refused" in results.values():
        raise UsageError(
            "no server has a page and an observer to answer prompts; add --observer to your `atoll host` command"
        )
    raise NetworkError("no server has answered; check that it is up")


def describe_replacement(fields: dict[str, Any]) -> list[str]:
    """Return the result of :func:`replace_prompts` as text."""
    taken = "has the new prompts, and its page shows the answers after its next evaluation"
    words = {
        "taken": taken if fields["prompts"] else "has no prompts any more, so its page shows no answers",
        "refused": "has no page with an observer, or cannot write to its disk",
        "unreachable": "did not answer, and keeps its prompts",
    }
    return [f"the server …{server[-6:]} {words[result]}" for server, result in fields["servers"].items()]
