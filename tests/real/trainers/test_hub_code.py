"""No process of atoll asks the Hub for code, not even on a CPU for which bitsandbytes has a kernel there."""

import json
import subprocess
import sys

import pytest

from tests.support import tiny_models
from tests.support.mock_hub import COMMIT, MODEL, MockHub

from ..harness import place

pytestmark = [
    pytest.mark.cold,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="needs bitsandbytes"),
]

FAKE_CPU = """
import importlib.machinery, pathlib

def exec_module(loader, module, plain=importlib.machinery.SourceFileLoader.exec_module):
    plain(loader, module)
    if module.__name__ == "bitsandbytes.functional":
        module.has_avx512bf16 = lambda: True
        pathlib.Path(__file__).with_name("faked").touch()

importlib.machinery.SourceFileLoader.exec_module = exec_module
"""
MODEL_FILES = ("config.json", "generation_config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json")
EXPECTED = {
    "/api/agent-harnesses",  # huggingface_hub reads this list of names for its User-Agent header.
    f"/api/models/{MODEL}",
    f"/api/models/{MODEL}/revision/{COMMIT}",
    *(f"/{MODEL}/resolve/{COMMIT}/{name}" for name in MODEL_FILES),
    *(f"/cdn/{name}" for name in MODEL_FILES),
}


@pytest.fixture
def hub(tmp_path):
    """A Hub with a model that offers code of every kind."""
    files = {path.name: path.read_bytes() for path in tiny_models.write_model(tmp_path / "model").iterdir()}
    planted = {"auto_map": {"AutoModelForCausalLM": "own.Model"}, "attn_implementation": "kernels-community/planted"}
    files["config.json"] = json.dumps(json.loads(files["config.json"]) | planted).encode()
    files |= dict.fromkeys(("own.py", "custom_generate/generate.py"), b"raise SystemExit('this code ran')")
    with MockHub({}, files) as server:
        yield server


@pytest.fixture
def python(hub, tmp_path):
    """Return a function that runs Python on a machine with AVX512-BF16 and empty caches."""
    (tmp_path / "sitecustomize.py").write_text(FAKE_CPU)
    tiny_models.write_corpus(tmp_path / "corpus")
    machine = {"PYTHONPATH": str(tmp_path), "HF_ENDPOINT": hub.endpoint, "HF_HUB_OFFLINE": "0"}
    machine |= {"HF_HOME": str(tmp_path / "hf"), "ATOLL_CACHE": str(tmp_path / "cache"), "USE_HUB_KERNELS": "YES"}
    with place(tmp_path) as here:

        def run(*words):
            (tmp_path / "faked").unlink(missing_ok=True)
            options = {"cwd": tmp_path, "env": here.environment() | machine, "capture_output": True, "text": True}
            done = subprocess.run([sys.executable, *words], timeout=800, **options)
            assert done.returncode == 0, done.stdout + done.stderr
            assert (tmp_path / "faked").exists(), "bitsandbytes was not imported, so this shows nothing"
            return done.stdout + done.stderr

        yield run


@pytest.mark.long
def test_a_program_that_imports_atoll_keeps_the_kernels_of_the_hub(hub, python):
    """This also shows that the faked CPU causes the request which the other tests exclude."""
    python("-c", "import atoll; atoll.join; import bitsandbytes")
    assert any("kernels-community" in path for path in hub.requests)


def test_a_new_run_asks_only_for_the_model(hub, python):
    said = python(
        "-m", "atoll", "manifest", "new", "--model", MODEL, "--lora", "2", "--context", "16", "--data", "corpus"
    )
    assert set(hub.requests) <= EXPECTED
    assert "kernels" not in said


@pytest.mark.long
def test_a_run_with_adapters_and_its_export_ask_only_for_the_model(hub, python, tmp_path):
    swarm = f"swarm --nodes 1 --model {MODEL} --lora 2 --base-dtype nf4 --data corpus --out run"
    python("-m", "atoll", *swarm.split(), "--rounds", "2", "--inner-steps", "2", "--context", "16")
    assert json.loads((tmp_path / "run/report.json").read_text())["outer_steps"] == 2
    python("-m", "atoll", "export", "run", "-o", "merged", "--merge")
    python("-m", "atoll", "generate", "run", "--prompt", "the reef", "--length", "3")
    assert f"/{MODEL}/resolve/{COMMIT}/model.safetensors" in hub.requests
    assert set(hub.requests) <= EXPECTED
