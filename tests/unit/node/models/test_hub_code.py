"""Which processes refuse code from the Hub. tests/real/trainers/test_hub_code.py watches their requests."""

import ast
import os
import subprocess
import sys

import pytest

from atoll.node.models.huggingface.hf_loading import _loading
from atoll.protocol.base.child_process import command
from atoll.protocol.base.errors import ConfigError
from tests.support.source_tree import PACKAGES, sources

pytestmark = pytest.mark.cold

OF_TORCH = ["TORCH_ROCM_AOTRITON_ENABLE_EXPERIMENTAL"]
REPORT = f"""
import atexit, importlib.util, os
atexit.register(lambda: print(*map(os.environ.get, {OF_TORCH})))
atexit.register(lambda: print(importlib.util.find_spec("kernels") is not None, os.environ["USE_HUB_KERNELS"]))
"""


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (command("atoll.streams"), "False NO"),
        (command("atoll.streams", "-m", "theirs"), "False NO"),
        ([sys.executable, "-m", "atoll", "--version"], "False NO"),
        ([sys.executable, "-c", "import atoll"], "True YES"),
        ([sys.executable, "-m", "theirs", "-m", "atoll.streams"], "True YES"),
        ([sys.executable, "-m", "atoll", "env", "run", "python", "-c", "import atoll"], "True YES"),
    ],
    ids=["child", "child with arguments", "command", "script", "package", "env run"],
)
def test_only_the_processes_of_atoll_lose_the_kernels(words, expected, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(REPORT)
    (tmp_path / "theirs").mkdir()
    (tmp_path / "theirs/__init__.py").write_text("import atoll")
    (tmp_path / "theirs/__main__.py").touch()
    paths = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    environment = os.environ | {"PYTHONPATH": paths, "USE_HUB_KERNELS": "YES"}
    for name in OF_TORCH:
        environment.pop(name, None)
    done = subprocess.run(words, env=environment, capture_output=True, text=True, check=True)
    *_, of_the_hub, of_torch = done.stdout.splitlines()
    assert of_the_hub == expected
    assert of_torch == ("1" if expected == "False NO" else "None")


@pytest.mark.parametrize("theirs", [None, "YES"])
def test_loading_a_model_leaves_a_programs_own_setting(theirs, monkeypatch):
    monkeypatch.delenv("USE_HUB_KERNELS")
    if theirs:
        monkeypatch.setenv("USE_HUB_KERNELS", theirs)
    with _loading():
        assert os.environ["USE_HUB_KERNELS"] == "NO"
    assert os.environ.get("USE_HUB_KERNELS") == theirs


def test_nobody_is_told_to_install_the_hidden_package():
    from transformers.integrations.hub_kernels import get_kernel

    with pytest.raises(ConfigError, match="code from the Hub, which atoll never loads"), _loading():
        get_kernel("kernels-community/rwkv", version=1)


def test_every_load_refuses_the_code_that_comes_with_a_model():
    calls = [
        ast.unparse(node)
        for package in PACKAGES
        for path in sources(package)
        if "from_pretrained(" in (text := path.read_text("utf-8")) or "from_config(" in text
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("from_pretrained", "from_config")
    ]
    assert len(calls) >= 7
    assert [call for call in calls if "trust_remote_code=False" not in call] == []
