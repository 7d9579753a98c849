"""Runs the benchmarks on tiny inputs, and checks their output but not their speed."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import tiny_models

from ..support.slowness import scaled

pytestmark = pytest.mark.real
ROOT = Path(__file__).parents[2]
CUT = "--set=data.overlong=truncate"
"""With the tiny model's tokenizer, real answers can exceed its 128 positions."""
SHORT_SWEEP = "from bench.worth import command as bench, plain_loop, text; plain_loop.MAX_MOVES = text.HELD_OUT = 1"
TINY = {
    "against_trl": ("--examples 32 --held-out 4", "sys.argv += ['--model', MODEL, '--json', MODEL + '.json']"),
    "ageing": ("--commits 20 40 --repeats 1 --polls 1", "from bench.ageing import command as bench"),
    "api.against_hivemind": ("--rounds 2", ""),
    "api.step": ("--parameters 1000 --steps 5", ""),
    "api.trainer": ("--rounds 1 --inner-steps 2", ""),
    "audits": (
        "--seeds 1 --rounds 2 --case AdamW --case noise --case 'code and a log'",
        "from concurrent.futures import ThreadPoolExecutor; "
        "bench.ProcessPoolExecutor = lambda *_: ThreadPoolExecutor(1); bench.ROUNDS = bench.LONG_ROUNDS = 2",
    ),
    "codec_levels": ("--rounds 1 --only int8", "bench.STEPS = 2"),
    "codec_loss": ("--seeds 1", "bench.CASES = {name: bench.Trial(peers=3, rounds=2) for name in bench.CASES}"),
    "codecs": ("--elements 1048576 --threads 1 --seconds 0.001 --codecs int8 --implementations numba", ""),
    "data.download": ("--nodes 2 --seconds 15 --files 6 --megabytes 1 --train 2 --download 0.1", ""),
    "data.preparing": ("--mb 2 --format parquet", ""),
    "data.secret_scan hits": ("--megabytes 1", ""),
    "data.secret_scan misses": ("", ""),
    "data.memory": ("--small 1 --large 2", ""),
    "disk_writes": ("--fragments 1", "bench.INTERVALS = 1"),
    "finetune averages": (
        "",
        "part = bench.lost_averages; part.MODEL, part.HELD_OUT = MODEL, 2; "
        "rows = bench.conversations()[:10]; bench.conversations = lambda: rows",
    ),
    "finetune facts": (
        "",
        "part = bench.first_screen; facts, everyday = part.read_set('shop'); "
        "facts = [replace(fact, answer='Yes.', questions=[*'abcdefgh']) for fact in facts[:2]]; "
        "part.MODEL, part.read_set = MODEL, lambda _: (facts, everyday[:2])",
    ),
    "finetune memory": (
        "",
        "part = bench.first_screen; facts, everyday = part.read_set('shop'); "
        "facts = [replace(fact, answer='Yes.', questions=[*'abcdefgh']) for fact in facts[:2]]; "
        "part.MODEL, part.read_set = MODEL, lambda _: (facts, everyday)",
    ),
    "finetune handbook": (
        "",
        "part = bench.first_screen; facts, everyday = part.read_set('shop'); "
        "part.MODEL, part.read_set = MODEL, lambda _: (facts[:2], everyday[:2]); "
        "part.varied_chats = lambda chats=part.varied_chats: chats()[:10]",
    ),
    "finetune varied": (
        "",
        "part = bench.first_screen; part.MODEL, part.VARIED_HELD_OUT = MODEL, 2; "
        "part.varied_chats = lambda: [part.chat(f'{number}?', 'Yes.') for number in range(20)]",
    ),
    "finetune chat": (
        "",
        f"bench.CHAT = ['--model', MODEL, '--lora', '2', '--peers', '2', '--tokens', '4000', '{CUT}']",
    ),
    "finetune outer": ("", "bench.OUTER[1], bench.OUTER_ROUNDS = MODEL, [2]"),
    "finetune speed": ("", "bench.LORA[1] = bench.FULL[1] = MODEL"),
    "finetune turns": ("", f"bench.LORA[1] = bench.CHAT[1] = MODEL; bench.CHAT += ['{CUT}']; bench.QUESTIONS = 2"),
    "volunteers.guest busy": ("", "bench.BUSY_PROCESSES = 1"),
    "volunteers.guest give-way": ("", "del bench.SIGNALS['busy']"),  # Other tests load the CPU.
    "volunteers.guest pause": ("", "bench.WINDOW = 10.0"),
    "volunteers.guest ranks": ("", ""),
    "quality.api_styles": ("accelerate --codec default", 'bench.STYLES["accelerate"].options["rounds"] = 1'),
    "data.reading": ("--small 300 --large 3000 --hosted 300", "sys.argv += ['--model', MODEL]"),
    "quality.sorted_corpus download": ("", "del bench.CORPORA[1:]"),
    "quality.sorted_corpus loss": (
        "--seeds 1",
        "bench.LANGUAGE_BYTES = 4096; bench.messages = lambda name: (f'{name} says {n} ' * 5 for n in range(9999))",
    ),
    "quality.private_data": (
        "--seeds 1 --rounds 1",
        "bench.read_language = lambda folder: ' '.join(f'{folder.name}{number}' for number in range(5000))",
    ),
    "quality.extension": ("--small --rounds 2 --cases after --text log", "bench.SCORED_PIECES = 1"),
    "quality.weight_average": ("--seeds 1 --rounds 5", "bench.COUNTS = (2,)"),
    "interfaces": ("small", "bench.CALLS = 2"),
    "learning_sweep": ("--cpu-seconds 0.2", "del bench.VARIANTS[1:]; bench.VARIANTS[0].inner_steps = 2"),
    "learning_sweep --new-run": (
        "few --seeds 1",
        "part = bench.rules_study; part.STEPS = 20; part.Evaluator = partial(part.Evaluator, max_tokens=4096)",
    ),
    # A machine may forbid cubic in a namespace, but always allows reno.
    "link": ("--mbit 100 --rtt 20 --peers 2 --params 100000 --repeats 1 --congestion reno", ""),
    "lowrank": ("--rounds 1", "bench.STEPS = 2; bench.WAYS = dict(list(bench.WAYS.items())[:2])"),
    "merging few-fast": ("--jobs 1", 'bench.CASES["few-fast"] = [replace(bench.FAST_PAIR, rounds=1, robust=True)]'),
    "merging poisoned": ("--jobs 1", 'bench.CASES["poisoned"] = [bench.Run("a", rounds=1, robust=True, poisoners=2)]'),
    "merging granted": ("--jobs 1", 'bench.CASES["granted"] = [replace(r, rounds=1) for r in bench.granted(4)[:2]]'),
    "merging reducer": ("", "bench.time_reducer = partial(bench.time_reducer, size=4096)"),
    "offload": ("--preset demo --layers 2 --rounds 1", ""),
    "overlap": ("--steps 4 --overlap 2 --rounds 4 --windows 1", ""),
    "pace links": ("--rounds 2 --mbit 40 --slower 4 --every 1 --only-undeclared", ""),
    "pace loss": ("--rounds 2 --seeds 1 --jobs 1", ""),
    "phases": ("--only cost", "bench.CHANGES = bench.CHANGES[:1]"),
    "plan churn": ("--seeds 1", "bench.CHURN = bench.CHURN[:1]"),
    "plan links": ("--seconds 25", "bench.LINKS = bench.LINKS[1:2]"),
    "plan optimizer": ("--presets demo", ""),
    "plan speeds": ("", ""),
    "plan traffic": ("--presets demo", ""),
    "probes strength": ("--preset demo --layers 1 --looks 1", "bench.STEPS = bench.WARM_STEPS = 2"),
    "probes time": ("--preset demo --rows 1", ""),
    "race": (
        "--tokens 50000 --conditions equal --systems hivemind",
        "from bench.race import command as bench; sys.argv += ['--folder', MODEL]; "
        "bench.cases_of = lambda options, cases=bench.cases_of: cases(options)[:1]",
    ),
    "reduction": ("--peers 3 --params 300000 --repeats 1", 'bench.CLOSEST["int8"] = ["uniform8"]'),
    "seats": ("--rounds 2", ""),
    "simulated_gpu memory": ("", "bench.compare_memory = lambda at, rows=bench.compare_memory: [next(rows(at))]"),
    "simulated_gpu step": ("", "bench.compare_steps = lambda at, rows=bench.compare_steps: [next(rows(at))]"),
    "stage_learning": ("--preset tiny --steps 2 --context 16 --scored 64", ""),
    "stages churn": ("--seeds 1", ""),
    "stages link": ("", "bench.new_manifest = lambda new=bench.new_manifest, **the: new(**the | {'preset': 'tiny'})"),
    "stages memory": ("--preset 10m", ""),
    "stages pipeline": (
        "", "bench.MODELS = bench.MODELS[:1]; bench.BOX_SETTINGS = replace(bench.BOX_SETTINGS, batch=8)"
    ),
    "step.passes launches": ("", ""),
    "step.passes padding": ("--family lfm2 --steps 1", "bench.CONTEXT = 128"),
    "utilisation": ("--seconds 8 --peers 2 --preset demo --steps 8 --fragments 2 --overlap 2 --congestion reno", ""),
    "homes": ("--nodes 3 --ports 0 --preset demo --rounds 1", "bench.SETTLING = bench.EARNING = 1"),
    "verdicts": ("", "sys.argv[1:1] = ['--trials', '2']"),  # The command ends with the options of a plan.
    "volunteers.by_date": ("--planned 2 --steps 20 --seeds 1 --jobs 1 --cases self-tuned replanned", ""),
    "volunteers.crowd": ("--tokens 15000 --seeds 1 --cases 3 attacked", ""),
    "volunteers.goodput": (
        "--links 0.5 --nodes 3 --mbit 40 --tokens 1000000", "sys.argv += ['--seconds', str(45 * SLOWNESS)]"
    ),
    "volunteers.interruptions": ("", "bench.NODES = 6; sys.argv[1:] = [bench.CASES[-1], '--rounds', '2']"),
    "volunteers.real_tuning": ("--seconds 90", ""),
    "volunteers.attendance": ("weekends", ""),
    "volunteers.simulated_tuning": ("full-relay --rounds 5", ""),
    "volunteers.speeds": ("--factor 2 --rounds 1", "bench.SETTLING = 1"),
    "volunteers.rehearsal": (
        "--preset demo --set model.layers=1 --tokens 200000 --rates 1 --momenta 0.85",
        "bench.PRESENT = 3, 4; sys.argv += ['--plot', MODEL + '.png']",
    ),
    "worth real": ("--nodes 2 --small --tokens 50000 --text log", SHORT_SWEEP),
    "worth replicas": ("--nodes 4 --small --tokens 50000 --text log", SHORT_SWEEP),
    "web": ("--peers 3 --commits 20", "bench.measure = lambda *given, measure=bench.measure: measure(*given[:4], 1)"),
}  # fmt: skip
"""For each benchmark, the options that make it tiny, and code that shrinks what has no option."""
SHAPED = {
    "homes", "volunteers.goodput", "volunteers.rehearsal", "link", "pace links", "plan links", "stages link",
    "utilisation", "race", "volunteers.real_tuning",
}  # fmt: skip
TEMPLATE = (
    "{% for turn in messages %}{{ turn.role }}: {{ turn.content }}<|endoftext|>{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)


def documented() -> list[str]:
    """Return the docs' benchmark commands, from the module's name on. A name that other commands extend is left out."""
    pages = [ROOT / "README.md", ROOT / "bench" / "figures.md", *sorted(ROOT.glob("docs/**/*.md"))]
    text = "\n".join(page.read_text("utf-8") for page in pages)
    found = re.findall(r"^    python -m bench\.(.+)$", text, re.MULTILINE)
    found += re.findall(r"`(?:python\s+-m\s+)?bench\.([^`]+)`", text)
    commands = {" ".join(command.replace("CASE", "poisoned").split()) for command in found}
    return sorted(one for one in commands if one in TINY or not any(other.startswith(f"{one} ") for other in commands))


def name_of(command: str) -> str:
    return next(name for name in (" ".join(command.split()[:2]), command.split()[0], "") if name in TINY or not name)


def commands() -> list[str]:
    """Return the documented commands, and the bare names of the other benchmarks."""
    found = documented()
    return found + sorted(TINY.keys() - set(map(name_of, found)))


def test_every_documented_benchmark_has_a_tiny_form() -> None:
    assert [command for command in documented() if not name_of(command)] == []


def case(command: str) -> object:
    """The simulated card must be installed in a new process, since it fails in a fork."""
    return pytest.param(command, marks=pytest.mark.cold if command.startswith("simulated_gpu") else ())


@pytest.mark.long
@pytest.mark.parametrize("command", [case(command) for command in commands()])
def test_a_benchmark_runs(command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    name, (module, *words) = name_of(command), shlex.split(command)
    words = [str(tmp_path / word) if word.endswith(".png") else word for word in words]  # Not into the repository.
    options, shrink = TINY[name]
    if name in SHAPED and (os.geteuid() or not shutil.which("tc")):
        pytest.skip("needs root and iproute2")
    if (program := {"web": "chromium", "simulated_gpu": "c++"}.get(module)) and not shutil.which(program):
        pytest.skip(f"needs {program}")
    if module in ("against_trl", "finetune", "data.reading"):
        monkeypatch.setattr(tiny_models, "POSITIONS", 128)
        tiny_models.write_model(tmp_path / "model")
        (tmp_path / "model" / "chat_template.jinja").write_text(TEMPLATE)
    # A missed target is returned as exit code 1, and does not matter at this size.
    # A failure has that code too, but prints an error or no result.
    script = f"""
import sys
from dataclasses import replace
from functools import partial
import bench.{module} as bench
MODEL = {str(tmp_path / "model")!r}
SLOWNESS = {scaled(1)}
{shrink}
print("returned", bench.main() or 0)
"""
    done = subprocess.run(
        [sys.executable, "-c", script, *words, *shlex.split(options)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=scaled(600),
        env=os.environ | {"OMP_NUM_THREADS": "1", "ATOLL_CACHE": str(tmp_path / "cache")},
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    *results, last = done.stdout.splitlines()
    assert last in ("returned 0", "returned 1"), done.stderr[-3000:]
    assert re.search(r"\d", "".join(results)), done.stderr[-3000:]
    if last == "returned 1":
        assert not re.search(r"^error: ", done.stderr, re.MULTILINE), done.stderr[-3000:]
    assert "skipped:" not in done.stdout


@pytest.mark.long
def test_the_reduction_benchmark_reports_correct_rounds(tmp_path: Path) -> None:
    file = tmp_path / "rows.json"
    command = [sys.executable, "-m", "bench.reduction", "--peers", "2", "--params", "300000", "--codec", "int8"]
    command += ["--no-hivemind", "--repeats", "1", "--json", str(file)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=scaled(800), check=False)
    assert done.returncode == 0, done.stderr
    rows = {row["system"]: row for row in json.loads(file.read_text())}
    assert list(rows) == ["libp2p", "streams", "atoll", "atoll mean", "gloo float32"]
    assert all(row["seconds"] > 0 and row["machine"] and row["date"] for row in rows.values())
    ours = rows["atoll"]
    assert ours["identical"] == "yes"
    assert (ours["merging"], ours["times_mean"] > 0) == ("default", True)
    assert 1 <= ours["bytes_ratio"] < 1.2
    assert 0 < ours["error"] < 1.1e-2
    assert ours["decode_seconds"] > 0
    assert 0 < rows["gloo float32"]["error"] < 1e-6
    assert "atoll" in done.stdout
