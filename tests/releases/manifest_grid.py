"""A grid of drafts, plans and calls of ``create_run``, and the manifests that a release makes of them.

``python -m tests.releases.manifest_grid VERSION`` records a release's manifests in ``manifests.json`` of its fixtures.

The defaults of new runs may change, but not what a case means. So every command is limited to a released protocol,
and a plan names the settings that its search would choose. If a new default changes a case, add the option that asks
for the old behaviour to :data:`LIMIT`, :data:`SEARCHED` or an ``OLD_`` constant, and keep the recorded file.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
import warnings
from pathlib import Path

from .released import FIXTURES, TREE, extract

LIMIT = "--set protocol=8"
"""Added to every command that names no protocol."""
SEARCHED = (
    "--codec int8 --inner-steps 40 --batch 8 --overlap 0 --fragments 1 --max-group 16 --set state.checkpoint_every=10"
)
"""Put before the options of every plan, which take precedence."""
OLD_EPOCHS = "--epochs 3"
"""Added to every command that fine-tunes without a length, because few examples now get more epochs."""
OLD_REHEARSAL = "--rehearse 25%"
"""Added to the LoRA runs of 0.8.0 and 0.9.0 that name no share, because new runs rehearse less."""
OLD_SETTINGS = {"round": {"strict": False}, "access": {"admit": "open"}}
"""Added to the ``settings`` of every call of ``create_run``."""

TEXT = "manifest new --data text"
BYTES = f"{TEXT} --tokenizer bytes"
TUNING = "manifest new --model base --context 64 --data chats"
PLAN = "plan --data text --tokenizer bytes --gpu rtx3060"
BUILT_IN = [
    TEXT,
    *(f"{TEXT} --protocol {version}" for version in range(1, 8)),
    *(f"{TEXT} --protocol {version} --tokens 20M --nodes 6 --codec sparse" for version in (1, 3, 4, 5, 6, 7)),
    *(f"{BYTES} --preset {preset}" for preset in ("tiny", "10m", "150m")),
    *(f"{BYTES} --preset {preset} --tokens 3B --nodes 12" for preset in ("10m", "60m", "1b")),
    *(f"{BYTES} --preset 10m --tokens 1B --optimizer {name}" for name in ("adamw", "adamw8bit")),
    *(f"{BYTES} --preset 10m --tokens 1B --optimizer {name} --lr 0.004" for name in ("muon", "adamw")),
    *(f"{TEXT} --codec {name}" for name in ("float32", "float16", "int4", "sparse", "lowrank")),
    *(f"{TEXT} --codec {name} --tokens 20M --nodes 16" for name in ("int4", "sparse", "lowrank")),
    f"{TEXT} --codec lowrank --rank 4 --tokens 20M --set codec.window=10 --set codec.kept=0.9",
    f"{TEXT} --codec sparse --tokens 20M --nodes 16 --set codec.density=64",
    f"{TEXT} --codec sparse --tokens 20M --set outer.momentum=0.5 --set codec.error_feedback=0.8",
    f"{TEXT} --codec sparse --set outer.optimizer=sgd --set outer.lr=0.9",
    f"{TEXT} --stages 2",
    f"{BYTES} --preset tiny --stages 2 --tokens 20M --nodes 8 --activations float32 --bottleneck 16",
    f"{BYTES} --preset tiny --set model.cuts=1,3 --set stages.micro_batch=2",
    f"{TEXT} --rounds 7 --inner-steps 12 --batch 3 --seed 5 --decay wsd --admit ticket",
    f"{TEXT} --epochs 4",
    f"{TEXT} --by time --every 90",
    f"{TEXT} --by tokens --every 100k",
    f"{TEXT} --by tokens --every 100k --tokens 5M",
    f"{TEXT} --fragments 2 --overlap 40",
    f"{TEXT} --fragments 2 --tokens 20M --average radial --weights tokens2/steps",
    f"{TEXT} --no-robust --no-group-scaling --nodes 30 --quorum 3 --tokens 20M",
    f"{TEXT} --nodes 40 --max-group 8 --tokens 20M",
    f"{TEXT} --tokens 20M --set round.merge=eager --set round.eager=0.3",
    f"{TEXT} --tokens 20M --overlap 5 --set round.merge=mix",
    f"{TEXT} --tokens 20M --set round.nodes=0",
    f"{TEXT} --tokens 20M --set round.nodes=5 --set budget.by=steps",
    f"{TEXT} --tokens 20M --set round.reclaim=false --set round.allowance=0 --nodes 9",
    f"{TEXT} --tokens 20M --set outer.optimizer=delayed-nesterov --set outer.period=4",
    f"{TEXT} --tokens 900M --set inner.momentum=0.9 --set inner.lr=0.01 --set inner.warmup=0.1",
    f"{TEXT} --set round.first_lease=300 --set round.weight_cap=100000 --set state.chunk=8192",
    f"{TEXT} --set outer.optimizer=sgd --set access.steerable=false --set model.width=48",
    f"{TEXT} --set protocol=6",
    "manifest new --data private --tokens 20M",
    "manifest new --data parts:0.7 --data text:0.3 --tokens 20M --nodes 4",
    "manifest new --data parts --epochs 9",
    "manifest new --data chats",
    f"{PLAN} --preset 10m --nodes 8 --tokens 200M",
    f"{PLAN} --preset 60m --nodes 12 --tokens 2B --codec int4 --overlap 10 --optimizer adamw --lr 0.001",
    f"{PLAN} --preset 150m --nodes 12 --tokens 3B --codec sparse --fragments 4 --overlap 20",
    f"{PLAN} --preset 10m --nodes 8 --tokens 200M --stages 2 --set inner.weight_decay=0.1",
    f"{PLAN} --preset 10m --nodes 8 --tokens 200M --set protocol=4",
]
PRETRAINED = [
    TUNING,
    f"{TUNING} --lora 4",
    f"{TUNING} --lora 4 --nodes 8 --epochs 40 --set model.lora_alpha=64",
    f"{TUNING} --lora 4 --tokens 30M --batch 2",
    f"{TUNING} --lora 4 --rounds 9",
    f"{TUNING} --lora 4 --rounds 9 --overlap 3 --optimizer muon",
    f"{TUNING} --lora 4 --codec sparse --lr 0.002",
    f"{TUNING} --lora 4 --stages 2",
    f"{TUNING} --lora 4 --protocol 4",
    "manifest new --model base --context 64 --data text --tokens 5M --optimizer adamw8bit",
    "manifest new --model base --context 64 --data text --tokens 5M --from-scratch",
    "manifest new --tokenizer base --data text --tokens 5M",
    "plan --model base --context 64 --data chats --lora 4 --nodes 3 --gpu rtx3060 --inner-steps 5 --batch 2",
]
OWN_MODULE = [
    {},
    {"batch_size": 8, "inner_steps": 7, "rounds": 9, "quorum": 3},
    {"peers": 6},
    {"peers": 12, "batch_size": 8},
    {"nodes": 4, "batch_size": 8, "overlap": 0, "codec": "sparse"},
    {"peers": 4, "batch_size": 8, "fragments": 2, "codec": "int4"},
    {"peers": 4, "batch_size": 8, "codec": "lowrank"},
    {"peers": 4, "batch_size": 1, "inner_steps": 1},
    {"peers": 4, "batch_size": 8, "settings": {"round": {"merge": "eager", "eager": 0.3}}},
    {"peers": 4, "batch_size": 8, "overlap": 3, "settings": {"round": {"merge": "overwrite"}}},
    {"peers": 4, "batch_size": 8, "settings": {"round": {"grace": 0.5}}},
    {"peers": 4, "batch_size": 8, "settings": {"round": {"by": "tokens", "every": 900, "reclaim": False}}},
    {"peers": 4, "batch_size": 8, "settings": {"round": {"by": "time", "every": 60}}},
    {"peers": 9, "batch_size": 8, "settings": {"round": {"robust": False, "max_group": 4}}},
    {"peers": 4, "batch_size": 8, "settings": {"outer": {"optimizer": "delayed-nesterov", "period": 2}}},
    {"batch_size": 8, "settings": {"round": {"nodes": 12, "robust": True}, "state": {"exact": 0}}},
    {"codec": "sparse", "settings": {"access": {"steerable": False}, "state": {"exact": 0}}},
    {"settings": {"round": {"merge": "mix"}}},
    {"peers": 4, "settings": {"round": {"nodes": "four", "quorom": 3}, "outer": {"lr": 0}}},
    {"codec": "float32", "settings": {"access": {"steerable": False}}},
    {"peers": 12, "batch_size": 8, "settings": {"access": {"steerable": False}}},
]
BUILT_IN_9 = [
    f"{TEXT} --protocol 9",
    f"{TEXT} --protocol 9 --codec int2 --tokens 20M --nodes 8",
    f"{TEXT} --protocol 9 --codec int2 --tokens 20M --stages 2",
    f"{TEXT} --protocol 9 --tokens 20M --nodes 8 --admit ticket --set round.allowance=4",
    "manifest new --protocol 9 --data parts:0.7 --data text:0.3 --tokens 20M --nodes 4",
    "manifest new --protocol 9 --data parts --set data.hold_out=false",
    f"{PLAN} --preset 10m --nodes 8 --tokens 200M --codec int2 --set protocol=9",
]
PRETRAINED_9 = [
    f"{TUNING} --protocol 9 --lora 4",
    f"{TUNING} --protocol 9 --lora 4 --rehearse 0",
    f"{TUNING} --protocol 9 --lora 4 --rehearse 40% --nodes 8 --codec int2",
]
AUDITOR = "12D3KooWBbcrwergUnD5S4dHob85XvcHLU9MQGCNyf73puYVEHHx"
BUILT_IN_10 = [
    f"{TEXT} --protocol 10",
    f"{TEXT} --protocol 10 --tokens 20M --nodes 8 --set audit.auditor={AUDITOR}",
    f"{TEXT} --protocol 10 --tokens 20M --nodes 8 --admit earned --set audit.auditor={AUDITOR}",
    f"{TEXT} --protocol 10 --tokens 20M --nodes 8 --admit ticket --codec int2",
    f"{TEXT} --protocol 10 --tokens 20M --codec lowrank",
    f"{TEXT} --protocol 10 --tokens 20M --stages 2",
    f"{TEXT} --protocol 10 --set access.steerable=false",
    "manifest new --protocol 10 --data parts:0.7 --data text:0.3 --tokens 20M --nodes 4",
    "manifest new --protocol 10 --data chats",
    f"{PLAN} --preset 10m --nodes 8 --tokens 200M --set protocol=10",
]
PRETRAINED_10 = [
    f"{TUNING} --protocol 10 --lora 4",
    "manifest new --protocol 10 --tokenizer base --data text --tokens 5M",
]
BUILT_IN_11 = [
    f"{TEXT} --protocol 11",
    f"{TEXT} --protocol 11 --tokens 20M --nodes 8 --admit earned --set audit.auditor={AUDITOR}",
    f"{TEXT} --protocol 11 --tokens 20M --stages 2",
    "manifest new --protocol 11 --data pages",
    "manifest new --protocol 11 --data pages --set data.scripts=true",
    "manifest new --protocol 11 --data pages:0.7 --data text:0.3 --tokens 20M --nodes 4",
    "manifest new --protocol 10 --data pages",
    f"{PLAN} --preset 10m --nodes 8 --tokens 200M --set protocol=11",
]
PRETRAINED_11 = [
    f"{TUNING} --protocol 11 --lora 4",
    f"{TUNING} --protocol 11 --lora 4 --nodes 8 --codec int2",
]
CASES = {
    "0.7.0": {"built-in": BUILT_IN, "pretrained": PRETRAINED, "own module": list(map(json.dumps, OWN_MODULE))},
    "0.8.0": {"built-in": BUILT_IN_9, "pretrained": PRETRAINED_9},
    "0.9.0": {"built-in": BUILT_IN_10, "pretrained": PRETRAINED_10},
    "0.10.0": {"built-in": BUILT_IN_11, "pretrained": PRETRAINED_11},
}
"""The groups of cases that each release has recorded."""


def write_inputs(folder, group):
    """Write the data and the base model that the cases of a group name."""
    (folder / "text").mkdir()
    (folder / "text/a.txt").write_text("".join(f"the tide is {n} high at the reef\n" for n in range(9000)))
    (folder / "parts").mkdir()
    for part in range(24):
        rows = ({"text": f"boat {part} sails to island {n} at noon"} for n in range(200))
        (folder / f"parts/{part}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (folder / "pages").mkdir()
    for page in range(4):
        paragraphs = "".join(f"<p>buoy {page} drifts {n} metres a day</p>" for n in range(900))
        (folder / f"pages/{page}.html").write_text(f"<!DOCTYPE html><html><body>{paragraphs}</body></html>")
    (folder / "chats").mkdir()
    turns = ([("user", f"the reef {n}"), ("assistant", "quiet tide")] for n in range(300))
    rows = ({"messages": [{"role": role, "content": text} for role, text in chat]} for chat in turns)
    (folder / "chats/train.jsonl").write_text("\n".join(map(json.dumps, rows)))
    if group == "pretrained":
        from tests.support.tiny_chat import write_chat_model

        write_chat_model(folder / "base")


def fields_of(case):
    """Return the manifest of a case by dotted key. It is made in the current folder, which has the inputs."""
    tables = _created(json.loads(case)) if case.startswith("{") else _drafted(case)
    fields = {}
    for name, table in json.loads(json.dumps(tables).replace(os.getcwd(), ".")).items():
        fields |= {f"{name}.{key}": value for key, value in table.items()} if isinstance(table, dict) else {name: table}
    # These follow from the key, or from files whose bytes depend on the versions of other libraries.
    varying = r"owner|signature|model\.\w+_hash(es)?|data\.files"
    return {key: "set" if value and re.fullmatch(varying, key) else value for key, value in fields.items()}


def _drafted(case):
    from atoll.__main__ import run
    from atoll.node.organiser.manifest_draft import read_draft
    from atoll.protocol.rules.manifest_file import automatic

    words = case.replace("plan ", f"plan {SEARCHED} ", 1).split()
    if "protocol" not in case:
        words += LIMIT.split()
    if "--admit" not in words:
        words += ["--admit", "open"]
    if "--model base" in case and not {"--epochs", "--tokens", "--rounds"} & set(words):
        words += OLD_EPOCHS.split()
    if re.search(r"--protocol (9|10) --lora", case) and "--rehearse" not in words:
        words += OLD_REHEARSAL.split()
    if code := run([*words, "-o", "run.toml", "--force"]):
        return {"refused": code}
    left_open = sorted(map(".".join, automatic(tomllib.loads(Path("run.toml").read_text()))))
    return read_draft("run.toml", digest=False).written() | {"auto": " ".join(left_open)}


def _created(arguments):
    import torch

    import atoll

    model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.BatchNorm1d(128), torch.nn.Linear(128, 64))
    for weights in model.parameters():
        torch.nn.init.constant_(weights, 0.5)
    settings = arguments.pop("settings", {})
    for table, values in OLD_SETTINGS.items():
        settings[table] = values | settings.get(table, {})
    try:
        with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
            return atoll.create_run(model, "own.toml", overwrite=True, settings=settings, **arguments).written()
    except atoll.AtollError as error:
        return {"refused": str(error)}


def recorded(version, group):
    """Return the fields of each case of a group, as that release made them."""
    changes = json.loads((FIXTURES[version] / "manifests.json").read_text())[group]
    first = next(iter(changes.values()))
    merged = {case: own if "refused" in own else first | own for case, own in changes.items()}
    return {case: {key: value for key, value in own.items() if value is not None} for case, own in merged.items()}


def _differences(first, own):
    return {key: own.get(key) for key in first | own if own.get(key) != first.get(key)}


def _record(version):
    """Write the first manifest of each group in full, and of the others what differs from it."""
    groups = []
    for group, cases in CASES[version].items():
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            write_inputs(Path(folder), group)
            first, *others = map(fields_of, cases)
        changes = [own if "refused" in own else _differences(first, own) for own in others]
        lines = [f"{json.dumps(case)}: {json.dumps(own)}" for case, own in zip(cases, [first, *changes], strict=True)]
        groups.append(f"{json.dumps(group)}: {{\n" + ",\n".join(lines) + "\n}")
    (FIXTURES[version] / "manifests.json").write_text("{\n" + ",\n".join(groups) + "\n}\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as sources:
        path = os.pathsep.join(map(str, (extract(sys.argv[1], Path(sources)), TREE)))
        code = f"from {__spec__.name} import _record; _record({sys.argv[1]!r})"
        check = f"import atoll; assert atoll.__version__ == {sys.argv[1]!r}"
        env = os.environ | {"PYTHONPATH": path, "ATOLL_CACHE": f"{sources}/cache"}
        subprocess.run([sys.executable, "-c", f"{check}; {code}"], env=env, check=True)
