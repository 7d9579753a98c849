"""The notebook for Kaggle and Colab. Its cells are plain Python, so they run here without a kernel."""

import contextlib
import json
import re
import socket
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import yaml

from tests import cuda

NOTEBOOK = cuda.ROOT / "examples/first_gpu_run.ipynb"


def cells():
    notebook = json.loads(NOTEBOOK.read_text("utf-8"))
    return ["".join(cell["source"]) for cell in notebook["cells"] if cell["cell_type"] == "code"]


@pytest.fixture
def execute(tmp_path, monkeypatch, capsys):
    """Return a function that runs all cells with other settings, and returns the report and the variables."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    def execute(**settings):
        first, *middle, last = cells()
        exec(first, variables := {})
        variables |= settings
        for cell in middle:
            exec(cell, variables)
        log = capsys.readouterr().out
        exec(last, variables)
        report = capsys.readouterr().out
        print(log, report)
        return report, variables

    return execute


def write_archive(files, prefix):
    with zipfile.ZipFile("atoll-main.zip", "w") as archive:
        for file in files:
            archive.write(cuda.ROOT / file, prefix + file)


@pytest.mark.parametrize("prefix", ["", "atoll-main/"])
def test_every_step_can_fail_and_the_report_still_has_no_private_details(execute, tmp_path, monkeypatch, prefix):
    private = [str(Path.home() / "notes"), "203.0.113.7", "hf_" + "a" * 34, "ada:secret", socket.gethostname()]
    failing = tmp_path / "python"
    failing.write_text("#!/bin/sh\necho 'in {} at {} with {} by https://{}@example.org on {}'\nexit 3".format(*private))
    failing.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(failing))
    write_archive(["src/atoll/__init__.py", "bench/finetune_data/campsite.toml"], prefix)

    report, variables = execute(SIMULATED=True)
    failed = re.findall(r"^\*\*(\w+).*FAILED", report, re.MULTILINE)
    assert failed == ["Environment", "Installation", "Checks", "Simulated", "Training", "Chat", "Chat", "Chat"]
    assert "in ~/notes at ADDRESS with TOKEN by https://example.org on HOST" in report
    assert str(tmp_path) not in report

    variables["ask"]("my own question")
    exec(cells()[-1], variables)
    assert "my own question" not in "".join(variables["report"])


@pytest.mark.parametrize(
    ("card", "refusal"),
    [("Tesla T4, 7.5, 580.82.07", ""), ("Tesla T4, 7.5, 550.54.15", "driver 580"), ("Tesla P100, 6.0, 580.1", "a T4")],
)
def test_an_old_card_or_driver_is_refused(execute, tmp_path, monkeypatch, card, refusal):
    for program, script in {"nvidia-smi": f"echo '{card}'", "python": 'echo "$@"'}.items():
        (tmp_path / program).write_text(f"#!/bin/sh\n{script}")
        (tmp_path / program).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    write_archive(["src/atoll/__init__.py", "bench/finetune_data/campsite.toml", "constraints.txt"], "")
    with pytest.raises(RuntimeError, match=refusal) if refusal else contextlib.nullcontext():
        assert card in execute()[0]


def test_the_providers_sitecustomize_stays_out_of_atolls_environment(execute, tmp_path, monkeypatch):
    """Kaggle's lies in the standard library, so only a folder that comes before that can hide it."""
    real_python = sys.executable
    only_venv = f'#!/bin/sh\nif [ "$2" = venv ]; then exec "{real_python}" "$@"; fi'
    (tmp_path / "python").write_text(only_venv)
    (tmp_path / "python").chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    write_archive(["src/atoll/__init__.py", "bench/finetune_data/campsite.toml"], "")
    _, variables = execute(SIMULATED=True)
    (packages,) = variables["work"].glob("env/lib/python*/site-packages")
    (packages / "sitecustomize.py").write_text("import a_package_of_the_provider")

    order = "import os, sys, sitecustomize as s; print(*(sys.path.index(os.path.dirname(m.__file__)) for m in (s, os)))"
    assert variables["run"]("Order", variables["python"], "-c", order)
    (only_line,) = variables["results"]["Order"]["lines"]
    own, standard_library = map(int, only_line.split())
    assert own < standard_library

    # pip builds atoll in a process that starts in its own way.
    (tmp_path / "package").mkdir()
    backend = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]'
    (tmp_path / "package/pyproject.toml").write_text(backend)
    (tmp_path / "package/backend.py").write_text("raise SystemExit('the build has started')")
    pip = [real_python, "-m", "pip", "--python", variables["python"]]
    variables["run"]("Build", *pip, "install", "--no-index", tmp_path / "package")
    assert "the build has started" in "".join(variables["results"]["Build"]["lines"])


def test_without_the_source_it_says_how_to_provide_it(execute):
    with pytest.raises(FileNotFoundError, match=r"upload atoll\.zip, or put its URL into SOURCE"):
        execute()


def test_it_trains_the_readmes_model_and_mentions_an_existing_form():
    exec(cells()[0], settings := {})
    assert f"--model {settings['MODEL']} --lora 8" in (cuda.ROOT / "README.md").read_text("utf-8")
    forms = [yaml.safe_load(file.read_text("utf-8")) for file in cuda.ROOT.glob(".github/ISSUE_TEMPLATE/*.yml")]
    (mentioned,) = re.findall(r"the form \*\*(.+?)\*\*", NOTEBOOK.read_text("utf-8"))
    assert {form["name"] for form in forms} == {mentioned, "Bug"}


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.skipif(bool(cuda.why_unavailable()), reason=cuda.why_unavailable())
@pytest.mark.skipif(not (cuda.ROOT / ".git").exists(), reason="needs a git checkout")
def test_it_runs_from_a_zip_archive_to_its_report_on_the_simulated_card(execute, tmp_path):
    from tests.support.tiny_chat import write_chat_model

    config = write_chat_model(tmp_path / "model") / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": 256}))  # The chats fit.
    archive = ["git", "archive", "--prefix=atoll-main/", "--output", tmp_path / "atoll-main.zip", "HEAD"]
    subprocess.run(archive, cwd=cuda.ROOT, check=True)
    report, _ = execute(SIMULATED=True, MODEL=str(tmp_path / "model"), EPOCHS=1)
    assert "FAILED" not in report
    assert "| Encoders | ok |" in report
    assert len(re.findall(r"^\*\*Chat.*\(ok", report, re.MULTILINE)) == 3
