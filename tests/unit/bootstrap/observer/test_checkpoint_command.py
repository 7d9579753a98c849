"""``--on-checkpoint``: when the command runs, which of its output counts, and that its failures stay warnings."""

import asyncio
import json
import shlex
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from atoll.__main__ import run
from atoll.bootstrap.observer import checkpoint_command, job
from atoll.bootstrap.observer.checkpoint_command import CheckpointCommand, CommandOptions, read_metrics, split_command
from atoll.protocol.base import processes
from atoll.protocol.base.child_process import ChildFailed
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.phases import base_at
from atoll.protocol.wire.messages import GENESIS, NO_DIGEST, Head
from tests.stopping import wait_for_end
from tests.support.manifests import new_manifest

from .observers import MODEL, ObserverSession

ROOT = Path(__file__).parents[4]


@pytest.fixture(scope="module")
def manifest(small_corpus):
    return new_manifest(data=small_corpus, model=MODEL, batch=4, rounds=25)


class Observer(ObserverSession):
    def follow(self, text, steps, *, timeout=None, meanwhile=lambda: None):
        async def main():
            command = CheckpointCommand(self, CommandOptions(split_command(text), 10, timeout))
            for step in steps:
                if command.is_due(step):
                    command.offer(self.model(step))
                    await asyncio.sleep(0)
            meanwhile()
            await command.finish()

        asyncio.run(main())
        return self.events


@pytest.fixture
def observer(manifest, tmp_path, monkeypatch):
    """An observer whose export only copies the checkpoint, which saves starting torch."""
    copy = SimpleNamespace(command=lambda *words: ["cp", "-r", str(words[2]), str(words[4])])
    monkeypatch.setattr(job, "child_process", copy)
    return Observer(manifest, tmp_path / "a folder; with $signs")


def python(code):
    return shlex.join([sys.executable, "-c", code])


STEP = python(
    "import sys, pathlib; print('{\"step\": %d}' % int(next(pathlib.Path(sys.argv[1]).glob('*.json')).stem[5:]))"
)


@pytest.mark.slow
def test_the_command_gets_the_first_due_model_and_then_only_the_newest(observer):
    assert observer.follow(STEP, range(26)) == [(0, {"step": 0.0}), (25, {"step": 25.0})]
    assert not (observer.folder / "on-checkpoint" / "weights").exists()


def test_a_step_is_due_once_in_each_interval_even_if_steps_are_skipped(observer, monkeypatch):
    offered, offer = [], CheckpointCommand.offer
    monkeypatch.setattr(CheckpointCommand, "offer", lambda self, whole: (offered.append(whole), offer(self, whole)))
    observer.follow("true", [3, 4, 12, 12, 19, 20, 24, 25, 25])
    assert [whole.position.head.outer_step for whole in offered] == [3, 12, 20, 25]


def test_the_folder_replaces_the_placeholder_inside_an_argument(observer):
    observer.follow("echo pretrained={},dtype=auto '$HOME' '|'", [1])
    folder = observer.folder / "on-checkpoint"
    assert (folder / "command.out").read_text() == f"pretrained={folder / 'model'},dtype=auto $HOME |\n"


def test_a_failure_is_one_warning_and_the_next_call_takes_place(observer):
    first, second = observer.follow(python("print('{\"a\": 1}'); exit('no \\x1b[2J GPU')"), [1, 10])
    assert "at outer step 1: the command ended with code 1 (no " in first
    assert ("\x1b" not in first, "at outer step 10" in second) == (True, True)


def test_a_job_writes_to_the_debug_log_of_its_observer(observer, tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_DEBUG", "1")
    with (tmp_path / "debug").open("w") as log:
        monkeypatch.setenv(processes.DEBUG_OUTPUT, processes._identify(log.fileno()))
        observer.follow(python("import atoll"), [1])
    assert "started by process" in (tmp_path / "debug").read_text()


def test_a_command_that_hangs_is_ended_with_its_children(observer):
    for timeout in 0.3, 3, 30:  # On a busy machine, the command can be ended before it has a child.
        *_, warning = observer.follow("sh -c 'sleep 600 & echo $!; wait'", [1], timeout=timeout)
        assert "raise --on-checkpoint-timeout" in warning
        if child := (observer.folder / "on-checkpoint" / "command.out").read_text():
            break
    wait_for_end(int(child))


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs PR_SET_PDEATHSIG")
def test_the_command_does_not_outlive_an_observer_that_is_killed(tmp_path):
    (tmp_path / "on-checkpoint").mkdir()
    script = f"""if True:
        import asyncio, pathlib, sys, types
        from {checkpoint_command.__name__} import CheckpointCommand, CommandOptions
        command = CheckpointCommand(types.SimpleNamespace(folder=pathlib.Path(sys.argv[1])), CommandOptions([]))
        asyncio.run(command._call("command", ["sh", "-c", "echo $$; kill -9 $PPID; exec sleep 600"]))
    """
    assert subprocess.run([sys.executable, "-c", script, tmp_path], check=False).returncode == -9
    wait_for_end(int((tmp_path / "on-checkpoint" / "command.out").read_text()))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("base", "count"), [(0, 0), (10, 1)])
def test_a_result_is_dropped_if_the_run_has_gone_back_meanwhile(observer, base, count):
    def change():
        head = Head(bytes([base]) * 32, base, base, base, base) if base else GENESIS
        transition = observer.phase.next_transition(
            "rewind", [base_at(observer.manifest, head, NO_DIGEST, 0, 0)], now=1
        )
        observer.phase = observer.phase.followed_by(transition, b"1" * 32)

    assert len(observer.follow(STEP, [10], meanwhile=change)) == count


def test_too_many_metrics_are_cut_with_a_warning(observer):
    warning, (_, values) = observer.follow(python("import json; print(json.dumps(dict.fromkeys(range(70), 1)))"), [1])
    assert ("left out 6 of 70" in warning, len(values)) == (True, 64)


@pytest.mark.parametrize(
    ("output", "metrics"),
    [
        ('loading {"a": 9}\n{"a": 1}\r\n{"b": 2.5, "a": 3}\ndone', {"a": 3, "b": 2.5}),
        (json.dumps({"task": {"acc,none": 0.5, "alias": "x"}, "list": [{"a": 1}]}, indent=2), {"task/acc,none": 0.5}),
        ('\ufeff{"a": NaN, "b": 1e999, "c": true, "d": null, "e": 1' + "0" * 400 + ', "f": 0}', {"f": 0}),
        ('50%\r{"a": 1}\n{"cut": ', {"a": 1}),
        ("uploaded {1} model", {}),
    ],
    ids=["lines", "nested", "no numbers", "progress bar", "text"],
)
def test_metrics_are_the_numbers_in_objects_that_begin_a_line(tmp_path, output, metrics):
    (tmp_path / "out").write_bytes(output.encode() + b"\n\xff")
    assert read_metrics(tmp_path / "out") == metrics


@pytest.mark.parametrize("output", ["{'a': 1}", '{"a": "1"}', '{"a": 1,}', '{"a":' * 100_000], ids=range(4))
def test_an_object_without_readable_numbers_is_reported(tmp_path, output):
    (tmp_path / "out").write_text(output)
    with pytest.raises(ChildFailed, match="print the metrics with json"):
        read_metrics(tmp_path / "out")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (" ", "is empty"),
        ("echo 'a", "no closing quotation"),
        ("echo > log", "without a shell"),
        ("./nothing", "no program"),
    ],
)
def test_a_command_that_cannot_work_is_refused(text, message):
    with pytest.raises(UsageError, match=message):
        split_command(text)


def test_observe_refuses_a_bad_command_before_it_reads_the_address(capsys):
    assert run(["observe", "nowhere", "--on-checkpoint", "./nothing"]) == 2
    assert "no program './nothing'" in capsys.readouterr().err


@pytest.mark.long
def test_the_example_reports_the_accuracy_of_the_exported_model(manifest, tmp_path, monkeypatch):
    pytest.importorskip("lm_eval")
    from transformers import AutoModelForCausalLM

    for name, value in {"HF_HOME": tmp_path / "hf", "HF_HUB_OFFLINE": 1}.items():
        monkeypatch.setenv(name, str(value))
    example = ROOT / "examples" / "evaluation"
    events = Observer(manifest, tmp_path).follow(shlex.join([sys.executable, str(example / "harness.py")]), [10])
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "on-checkpoint" / "model")

    def likelihood(question, choice):
        tokens = torch.tensor(list(f"{question} {choice}".encode()))
        scores = model(tokens[None, :-1]).logits[0].log_softmax(-1).gather(1, tokens[1:, None])
        return scores[len(question) - 1 :].sum().item()

    right = {"questions/acc": 0.0, "questions/acc_norm": 0.0}
    rows = [json.loads(line) for line in (example / "questions.jsonl").read_text().splitlines()]
    for row in rows:
        for name in right:
            scores = [likelihood(row["question"], one) / (len(one) if "norm" in name else 1) for one in row["choices"]]
            right[name] += (scores.index(max(scores)) == row["answer"]) / len(rows)
    assert events == [(10, pytest.approx(right))]
