"""Checks that the options name one run, and that the state folder holds no other."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from atoll.node.runtime.joining import address_to_join
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.signed_manifest import load_signed
from atoll.protocol.wire.address import RunAddress

from ..folder import HostFolder, Settings
from ..options import CallOptions, HostOptions, PlanArguments

PAGE_TIMEOUT = 60.0
"""Seconds for which a first ``--join URL`` waits for the page."""


def check_run(folder: HostFolder, given: HostOptions, flag_of: Callable[[str], str]) -> Settings | None:
    """Return the settings of the run that resumes, or None if the run is new to ``atoll host``."""
    stored = folder.load()
    source = _source_flag(given, flag_of)
    held = folder.held_run(stored)
    wanted = _named_run(folder, given.call)

    if held is None:
        if wanted is None and given.run.is_empty:
            raise UsageError(f"{folder.path} holds no run yet; give --model, --preset, --days, --manifest or --join")
        return None
    if wanted is not None:
        if wanted != held:
            raise folder.other_run(held, f"and {source} specifies run {wanted[:12]}")
        return stored
    if stored is None:
        raise folder.other_run(held, "which `atoll host` did not start. To serve that one, give its --manifest")
    changed = _changed_options(folder, stored, given.run)
    if changed == ["audit"]:
        raise UsageError("--audit and --no-audit apply to a new run; change this one with `atoll run audit`")
    if changed:
        flag = flag_of(changed[0])
        raise folder.other_run(held, f"which was made with another {flag}. To resume it, leave that out")
    return stored


def _source_flag(given: HostOptions, flag_of: Callable[[str], str]) -> str | None:
    """Return the flag that names a signed run, if any. Raises :class:`UsageError` if another would change that run."""
    sources = []
    if given.call.manifest is not None:
        sources.append("--manifest")
    if given.call.join is not None:
        sources.append("--join")
    if not sources:
        return None
    # A signed run can still get a date, and a copy of its data.
    fixed = replace(given.run, days=None, until=None, expected_hours=None, data=None)
    if given.call.manifest is not None and fixed.admit is not None:
        signed = load_signed(Path(given.call.manifest)).access.admit
        if fixed.admit in ("link", signed):  # A link is no part of the manifest.
            fixed = replace(fixed, admit=None)
    conflicts = sources[1:] + [flag_of(name) for name in fixed.by_name()]
    if conflicts:
        raise UsageError(f"{sources[0]} specifies a signed run, which {conflicts[0]} cannot change; leave one out")
    return sources[0]


def _named_run(folder: HostFolder, call: CallOptions) -> str | None:
    """Return the id of the run of ``--manifest`` or ``--join``."""
    if call.manifest is not None:
        return load_signed(Path(call.manifest)).run_id.hex()
    if call.join is not None:
        return RunAddress.parse(address_to_join(call.join, folder.path, PAGE_TIMEOUT)).run_id.hex()
    return None


def _admission(folder: HostFolder) -> str:
    return "link" if folder.link.is_private else load_signed(folder.manifest).access.admit


def _changed_options(folder: HostFolder, stored: Settings, given: PlanArguments) -> list[str]:
    """Return the names of the given options that contradict those from which the run was planned."""
    fixed = replace(given, days=None, until=None, expected_hours=None)
    if fixed.admit == _admission(folder):  # It only states what the run does, whatever the default was then.
        fixed = replace(fixed, admit=None)
    if stored.needs_data_copy:
        fixed = replace(fixed, data=None)
    if fixed.tokenizer == "bytes" and "tokenizer" not in load_signed(folder.manifest).model:
        fixed = replace(fixed, tokenizer=None)  # It only states what the run does, however it came to that.
    planned = (stored.planned or PlanArguments()).by_name()
    return [name for name, value in fixed.by_name().items() if planned.get(name) != value]
