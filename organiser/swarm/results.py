"""Writes a swarm's plot, its final checkpoint and a sample of generated text."""

import json
import shutil
from collections.abc import Mapping
from pathlib import Path

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.printable import harmless
from atoll.protocol.rules.manifest import Manifest

from .ledger import Evaluation
from .processes import Family, Interrupts, child_environment

SAMPLE_PROMPT = "import os\n\ndef "
SAMPLE_PATIENCE = 60.0
SHOWN_LINES = 5
SHOWN_COLUMNS = 76


def excerpt(sample: str) -> list[str]:
    """Return the first lines of a sample, marked as a quotation and unable to control a terminal."""
    lines = [line.expandtabs(4)[:SHOWN_COLUMNS].rstrip() for line in harmless(sample).splitlines()]
    return [f"  | {line}" for line in lines if line][:SHOWN_LINES]


def draw(curve: list[Evaluation], bars: Mapping[str, float], title: str, path: Path, *, alone: bool) -> bool:
    """Write the plot. Return False if there is nothing to plot."""
    if not curve:
        return False
    from .plot import plot_loss

    plot_loss(curve, bars, title, path, alone=alone)
    return True


def export_checkpoint(out: Path, manifest: Manifest) -> Path | None:
    """Copy the newest export of any of the swarm's processes to ``out/checkpoint``, and return its path."""
    newest: tuple[int, Path] | None = None
    for meta in sorted(out.rglob("step-*.json")):
        tensors = meta.with_suffix(".safetensors")
        try:
            found = json.loads(meta.read_text("utf-8"))
            step = int(found["outer_step"])
            if found["run"] == manifest.run_id.hex() and tensors.exists() and (newest is None or step > newest[0]):
                newest = (step, meta)
        except OSError, ValueError, KeyError, TypeError:
            continue
    if newest is None:
        return None
    folder = out / "checkpoint"
    folder.mkdir(exist_ok=True)
    for file in (newest[1].with_suffix(".safetensors"), newest[1]):
        shutil.copy2(file, folder / file.name)
    return folder / newest[1].with_suffix(".safetensors").name


def write_sample(
    family: Family, interrupts: Interrupts, checkpoint: Path, out: Path, device: str, *, has_tokenizer: bool = False
) -> Path | None:
    """Generate text from the checkpoint with ``atoll generate``. Return the file, or None on failure."""
    folder = out / "sample"
    prompt, length = ("The", "48") if has_tokenizer else (SAMPLE_PROMPT, "600")
    arguments = ["atoll", "generate", str(checkpoint), "--prompt", prompt, "--length", length, "--json"]
    child = family.start("sample", folder, [*arguments, "--device", device], child_environment(1))
    for _ in range(int(SAMPLE_PATIENCE / 0.1)):
        if child.code is not None or interrupts.wait(0.1):
            break
    family.kill()
    family.children.pop("sample")
    try:
        if (found := child.result()) is None:
            return None
        path = out / "sample.txt"
        replace_file(path, f"{found['text']}\n".encode())  # It is private, because a model can repeat its data.
        shutil.rmtree(folder)
    except OSError, ValueError, KeyError:
        return None
    return path
