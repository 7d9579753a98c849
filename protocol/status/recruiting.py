"""What the page tells a visitor who might volunteer: the organiser's texts, the model, the data and the commands."""

import json
import re
import shlex
import statistics
from collections.abc import Sequence
from functools import cache
from importlib import metadata
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from atoll.protocol.base.printable import printable
from atoll.protocol.base.units import format_rate, human_bytes
from atoll.protocol.watch.about import is_public_url, script_command

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.watch.links import LinkStatus

    from .compute.use import ComputeUse

DAY = 86_400
MONTH_DAYS = 30

INSTALL_TOOL = "uv tool install --python 3.15"
"""Unlike pipx, uv downloads that Python if the volunteer has another."""


def install_command(url: str | None = None, *, is_library: bool = False, is_tested: bool = False) -> str | None:
    """Return the command that installs atoll from ``url``, or else from where this copy came, if that is public.

    With ``is_library``, it installs into the current environment, from which a training script can import atoll.
    Otherwise, ``is_tested`` selects the versions that atoll is tested with.
    """
    url = url or _own_source()
    if url is None:
        return None
    is_archive = re.search(r"\.(zip|whl|tar\.gz|tgz|tar)$", urlsplit(url).path) is not None
    source = url if is_archive or url.startswith("git+") else f"git+{url}"
    if is_library:
        return shlex.join(["pip", "install", source])
    if is_tested:
        source = f"atoll[tested] @ {source}"
    return f"{INSTALL_TOOL} {shlex.quote(source)}"


def archive_install_command(*, is_library: bool) -> str:
    """Return the command that installs atoll from the archive that an organiser without a public URL hands out."""
    return "pip install ./atoll.zip" if is_library else f"{INSTALL_TOOL} './atoll.zip[tested]'"


@cache
def _own_source() -> str | None:
    """Return the URL that the installer has recorded (PEP 610), unless it is local or may hold a secret."""
    try:
        origin = json.loads(metadata.distribution("atoll").read_text("direct_url.json") or "")
        url = f"git+{origin['url']}@{origin['vcs_info']['commit_id']}" if "vcs_info" in origin else origin["url"]
    except metadata.PackageNotFoundError, ValueError, KeyError, TypeError:
        return None
    return url if is_public_url(url) and "?" not in url else None


def join_command(manifest: Manifest, address: str, *, is_data_shared: bool) -> str:
    """Return the command that joins a run. In one with its own loop, it ends with that of the training script."""
    if has_own_loop(manifest):
        return f"atoll node {shlex.quote(address)} -- {script_command(manifest.model)}"
    source = manifest.data.get("source")
    needs_data = source == "private" or (source in ("text", "files") and not is_data_shared)
    return f"atoll node {shlex.quote(address)}" + (" --data PATH" if needs_data else "")


def has_own_loop(manifest: Manifest) -> bool:
    """Return whether a run was made with ``atoll.create_run``."""
    return manifest.model.get("source") == "module"


def unit_of(manifest: Manifest) -> str:
    """Return what a run's commits count: ``tokens``, or the ``samples`` of a user's own loop."""
    return "samples" if has_own_loop(manifest) else "tokens"


def describe_model(manifest: Manifest) -> str:
    """Name a run's model. A path on the organiser's machine is reduced to its last part."""
    model, stages = manifest.model, manifest.stages.count
    name = str(model.get("name") or "")
    if has_own_loop(manifest):
        parts = [f"{name}, in the organiser's training script"]
    elif "source" in model:
        parts = [name if model.get("revision") else name.rstrip("/").rpartition("/")[2]]
        if model.get("from_scratch"):
            parts.append("from scratch")
        parts += [f"LoRA of rank {rank}" for rank in filter(None, [model.get("lora_rank")])]
    else:
        parts = ["atoll's transformer"]
        parts += [f"depth {model['layers']}, width {model['width']}"] if {"layers", "width"} <= set(model) else []
    parts += [f"context of {model['context']} tokens"] if "context" in model else []
    if stages > 1:
        parts.append(f"in {stages} stages")
    return printable(", ".join(parts), 300)


def describe_script(manifest: Manifest) -> str | None:
    """Say where volunteers get the training script, if the run has its own loop."""
    if not has_own_loop(manifest):
        return None
    return printable(str(manifest.model.get("script") or ""), 500) or "Ask the organiser for it"


def describe_data(manifest: Manifest, *, is_data_shared: bool) -> str:
    """Say what a run trains on, and how a node gets it. No local path is revealed."""
    data, source = manifest.data, manifest.data.get("source", "stdlib")
    if has_own_loop(manifest):
        stated = printable(str(manifest.model.get("data_description") or ""), 300)
        return stated or "Whatever the training script loads"
    names = [path.removeprefix("hf://") for path in str(data.get("path")).split("|") if path.startswith("hf://")]
    if source == "hub":
        return printable(f"{', '.join(names) or 'A data set'} on the Hugging Face Hub", 300)
    if source in ("text", "files"):
        how = "which nodes download from the run" if is_data_shared else "of which you need a copy"
        more = f", and {', '.join(names)} on the Hugging Face Hub" if names and source == "files" else ""
        return printable(f"The organiser's files, {how}{more}", 300)
    return "Your own files, which stay on your machine" if source == "private" else "Python's standard library"


def describe_traffic(
    round_bytes: int,
    use: ComputeUse | None,
    step_seconds: float | None,
    planned: str | None = None,
    *,
    steps_left: int | None = None,
) -> str:
    """Say what a node moves in both directions together, in a month or else in the shorter rest of the run.

    Args:
        round_bytes: What a member of a balanced round sends.
        use: The measurement of the recent rounds, if there is one.
        step_seconds: The time between two outer steps, if it is known.
        planned: See :attr:`Recruiting.planned_traffic`.
        steps_left: The outer steps until the run ends, if they are known.
    """
    days = float(MONTH_DAYS)
    if step_seconds and steps_left is not None:
        days = min(max(steps_left, 0) * step_seconds / DAY, days)
    sentences = []
    if planned:
        sentences.append(f"A node's traffic was planned as {planned}")
    if use is not None or step_seconds or not planned:
        rounds = _describe_rounds(round_bytes, use, step_seconds, days)
        sentences.append(f"Without the training data, both directions together carry {rounds}")
    text = ". ".join(sentences)
    return text if days < 1 else f"{text}; --max-traffic of atoll node caps a month"


def _describe_rounds(round_bytes: int, use: ComputeUse | None, step_seconds: float | None, days: float) -> str:
    from atoll.protocol.rules.pace import HEADROOM

    # A node that the others can dial averages a larger part for them, above all if they are behind NAT.
    caveat = "a node with an open port or a faster link can move several times as much"
    if use is None:
        both_ways = 2 * round_bytes
        in_all = f", or {_over_days(both_ways * DAY / step_seconds, days)}" if step_seconds else ""
        return f"about {human_bytes(both_ways)} a round{in_all}, and {caveat}"
    usual = HEADROOM * use.usual_traffic
    busiest = HEADROOM * use.most_traffic
    if use.most_traffic > usual:
        most = f"{human_bytes(days * busiest)} for the busiest node, which averages a larger part for the others"
        return f"about {_over_days(usual, days)}, and {most}"
    return f"about {_over_days(busiest, days)}, and {caveat}"


def _over_days(daily: float, days: float) -> str:
    period = "a month" if days >= MONTH_DAYS else "for the rest of the run"
    text = f"{human_bytes(days * daily)} {period}"
    return f"{text} ({human_bytes(daily)} a day)" if days > 1 else text


def describe_bandwidth(
    round_bytes: int,
    links: Sequence[LinkStatus],
    use: ComputeUse | None,
    step_seconds: float | None,
    planned: str | None = None,
    *,
    steps_left: int | None = None,
) -> str:
    """Say which link a node needs. ``links`` are those of the present nodes; see :func:`describe_traffic` too."""
    from atoll.protocol.rules.pace import acceptable

    text = describe_traffic(round_bytes, use, step_seconds, planned, steps_left=steps_left)
    measured = [link for link in links if link.needed_upload and link.needed_download]
    if not measured:
        return text
    up = acceptable(statistics.median_high(link.needed_upload for link in measured))
    down = acceptable(statistics.median_high(link.needed_download for link in measured))
    return f"{format_rate(up)} up and {format_rate(down)} down suffice to join and to keep up. {text}"


def describe_hardware(device_memory: float, memory: float, disk: float, cpu_memory: float = 0) -> str:
    """Put a node's needs in bytes into words.

    A node that trains on its CPU needs no ``device_memory``. ``cpu_memory`` is its RAM, if others train on a GPU.
    """
    parts = [
        f"{human_bytes(size)} of {what}" for size, what in ((device_memory, "GPU memory"), (memory, "RAM")) if size
    ]
    on_cpu = f" ({human_bytes(cpu_memory)} without a GPU)" if cpu_memory else ""
    return f"About {', '.join(parts)}{on_cpu} and {human_bytes(disk)} of disk space"
