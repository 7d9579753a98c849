"""A simulated CUDA device for a machine without one. docs/dev/testing.md says what it can and cannot show.

``guard.cpp`` makes torch accept the device, :mod:`.tensors` computes and counts on it, and :mod:`.driver` answers the
functions of ``torch.cuda``. The guard has to be loaded before torch, so the device needs a process of its own: either
call :func:`install` first, or start the process with :func:`environment`. This module does not import torch.
"""

import ctypes
import hashlib
import importlib.metadata
import os
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
CAPABILITIES = {"bfloat16": (8, 0), "float16": (7, 5)}
"""The compute capability of a card that trains in each precision: an A100 and a T4."""
REAL = "REAL_CUDA"
"""The variable with which ``make test-gpu`` gives the nodes of a test the machine's own card."""


def is_real() -> bool:
    return REAL in os.environ


def why_unavailable() -> str:
    """Return why the device cannot be simulated here, or an empty string."""
    if is_real():
        return ""
    if not sys.platform.startswith("linux"):
        return "the simulated CUDA device needs Linux"
    if (_torch_folder() / "lib/libc10_hip.so").exists():
        return "the simulated CUDA device needs a CPU or CUDA build of torch"
    return "" if _compiler() else "the simulated CUDA device needs a C++ compiler"


def guard() -> Path:
    """Return the compiled guard, which is built once for each version of torch."""
    source, torch = HERE / "guard.cpp", _torch_folder()
    key = hashlib.sha256(source.read_bytes() + f"{torch} {importlib.metadata.version('torch')}".encode())
    library = ROOT / ".pytest_cache" / f"cuda-guard-{key.hexdigest()[:16]}.so"
    if not library.exists():
        library.parent.mkdir(exist_ok=True)
        unfinished = library.with_suffix(f".{os.getpid()}")
        flags = ["-std=c++20", "-shared", "-fPIC", f"-I{torch}/include", f"-L{torch}/lib", f"-Wl,-rpath,{torch}/lib"]
        subprocess.run([_compiler(), *flags, source, "-lc10", "-ltorch_cpu", "-o", unfinished], check=True)
        unfinished.replace(library)
    return library


def install(precision: str = "bfloat16") -> None:
    """Import torch with the device ``cuda:0``, which trains in ``precision``."""
    assert "torch" not in sys.modules, "torch has already looked for CUDA"
    ctypes.CDLL(str(guard()))
    from . import driver

    driver.plug_in(precision)


def environment(precision: str) -> dict[str, str]:
    """Return the variables with which a Python process and its children get the device when they import torch."""
    if is_real():
        return {}
    guard()
    paths = [str(HERE / "startup"), *filter(None, [os.environ.get("PYTHONPATH")]), str(ROOT)]
    return {"PYTHONPATH": os.pathsep.join(paths), "SIMULATED_CUDA": precision, "ATOLL_COMPILE": "0"}


def _torch_folder() -> Path:
    return Path(importlib.metadata.distribution("torch").locate_file("torch"))


def _compiler() -> str | None:
    return shutil.which(os.environ.get("CXX", "c++"))
