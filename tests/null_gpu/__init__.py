"""The null GPU: torch's real CUDA build on a driver that computes nothing. docs/dev/testing.md says what it shows.

A process gets the card if it is started with :func:`environment`. This module does not import torch.
"""

import ctypes
import hashlib
import importlib.metadata
import re
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

from atoll import torch_kernels

HERE = Path(__file__).resolve().parent
CACHE = HERE.parents[1] / ".pytest_cache" / "null-gpu"
LIBRARY = "libcuda.so.1"
MEBIBYTES = {75: 15_360, 86: 24_576, 90: 81_559}
"""The memory of the card with each compute capability: a T4, an RTX 3090 and an H100."""
PACKAGES = Path(importlib.metadata.distribution("torch").locate_file(""))
HEADERS = PACKAGES / "nvidia/cu13/include", PACKAGES / "triton/backends/nvidia/include"


def why_unavailable() -> str:
    """Return why this Python cannot have the card, or an empty string."""
    if sys.platform != "linux" or not (shutil.which("g++") and shutil.which("nm")):
        return "the null GPU needs Linux, g++ and nm"
    if not all(folder.exists() for folder in HEADERS):
        return "the null GPU needs torch's build for CUDA 13, which `make test-null-gpu` installs"
    return ""


def environment(capability: int) -> dict[str, str]:
    """Return the variables with which a process and its children get the card."""
    library = _library()
    return {
        "LD_PRELOAD": str(library),
        "TRITON_LIBCUDA_PATH": str(library.parent),
        "NULL_GPU_SM": str(capability),
        "NULL_GPU_MIB": str(MEBIBYTES[capability]),
        **torch_kernels.VARIABLES,  # As in a node.
        "TORCH_CUDNN_SDPA_DEPRIORITIZED": "1",  # cuDNN's attention would need a real driver.
        # What is tuned and timed on this card must never reach a real one.
        "TORCHINDUCTOR_CACHE_DIR": str(CACHE / "inductor"),
        "XDG_STATE_HOME": str(CACHE / "state"),
    }


def launches() -> Counter[str]:
    """Return how often this process has launched each kernel since the last call."""
    read = ctypes.CDLL(LIBRARY).null_gpu_launches
    read.restype = ctypes.c_char_p
    found: Counter[str] = Counter()
    for line in read().decode().splitlines():
        count, name = line.split()
        found[name] += int(count)
    return found


def answer_with(truth: bool) -> None:
    """Set what the host gets when it reads a boolean from the card."""
    ctypes.c_bool.in_dll(ctypes.CDLL(LIBRARY), "null_gpu_truth").value = truth


def _library() -> Path:
    """Return the driver, which is built once for each version of torch."""
    source = HERE / "driver.cpp"
    key = hashlib.sha256(source.read_bytes() + importlib.metadata.version("torch").encode())
    library = CACHE / key.hexdigest()[:16] / LIBRARY
    if not library.exists():
        library.parent.mkdir(parents=True, exist_ok=True)
        rest = library.with_name("rest.cpp")
        rest.write_text("".join(f'extern "C" [[gnu::weak]] int {name}() {{ return 0; }}\n' for name in _functions()))
        unfinished = library.with_name("unfinished")
        flags = ["-std=c++17", "-O1", "-shared", "-fPIC", f"-Wl,-soname,{LIBRARY}", *(f"-I{path}" for path in HEADERS)]
        subprocess.run(["g++", *flags, source, rest, "-o", unfinished], check=True)
        unfinished.replace(library)
    return library


def _functions() -> list[str]:
    """Return all functions of the driver, and those of the runtime and of cuBLAS that torch calls."""
    undefined = subprocess.check_output(["nm", "-Du", *PACKAGES.glob("torch/lib/*.so")], text=True)
    called = re.findall(r" U ((?:__cuda|cuda|cublas|cu)[A-Z]\w+)", undefined)
    declared = re.findall(r"\bcu[A-Z]\w+", (HEADERS[0] / "cuda.h").read_text())
    return sorted({*called, *declared})
