"""Write constraints.txt, the one lock of atoll's dependencies, and the files that are generated from it.

Usage: ``python .ci/lock.py [--resolve [UV_OPTION...] | --verify]``

Without an option, this needs no network and only brings the generated parts up to date: the extras ``tested`` and
``tested-except-torch`` in pyproject.toml, and the copy of the lock that is installed with atoll. With
``--resolve``, uv first resolves the dependencies for every supported platform. It keeps the locked versions
where it can, unless it is given ``--upgrade`` or ``--upgrade-package NAME``.

``--verify`` writes nothing. It checks that the atoll of this Python runs on exactly the locked versions.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parent.parent
PYTHON = (ROOT / ".python-version").read_text().strip()
HEADER = """\
# The exact versions that atoll is tested with, including all indirect dependencies. `make lock` writes this file from
# the ranges in pyproject.toml; see docs/dev/releasing.md. Use it as `pip install -c constraints.txt ...`.
# Any build of torch is accepted, so its suffix (as in +cpu) and the GPU libraries that a build requires are left out.
"""
RUNTIME = "# What atoll needs to run.\n"
OTHERS = "# What the other extras, the development tools and `transformers serve` add.\n"
BEGIN = "# .ci/lock.py writes the next two extras from constraints.txt.\n"
END = "# End of the generated extras.\n"

PLATFORMS = {"linux": ("x86_64-manylinux_2_28", "aarch64-manylinux_2_28"), "darwin": ("aarch64-apple-darwin",)}
"""uv's names of the machines that must be able to install the lock, by ``sys_platform``."""
PART_OF_TORCH = re.compile(r"(?!nvidia-ml-py$)(nvidia|cuda)-.*|triton")
PURE_SOURCES = ("prefetch-generator", "python-baseconv", "rouge-score", "sqlitedict", "varint", "word2number")
"""These have no wheel, and need no compiler. Every other package must have a wheel."""
OVERRIDES = "python-dateutil>=2.9\nchardet>=7"
"""Dependencies of lm-eval require python-dateutil<3 and chardet<7. Only those who install lm-eval go back to these."""


def needs(platform: str, requirement: Requirement) -> bool:
    return requirement.marker is None or requirement.marker.evaluate({"sys_platform": platform})


def project() -> dict:
    return tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]


def pins(text: str) -> list[str]:
    return [line for line in text.splitlines() if line and not line.startswith("#")]


def marker(platforms: set[str]) -> str:
    """Return the marker that selects exactly these platforms. It is empty for all of them."""
    return "" if platforms == set(PLATFORMS) else " or ".join(f"sys_platform == '{name}'" for name in sorted(platforms))


def resolve(wanted: list[str], machine: str, preferred: set[str], options: Sequence[str] = ()) -> set[str]:
    """Return the ``NAME==VERSION`` that uv chooses, without the parts of PyTorch's GPU builds."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "wanted").write_text("\n".join(wanted))
        Path(folder, "overrides").write_text(OVERRIDES)
        Path(folder, "chosen.txt").write_text("\n".join(preferred))  # uv prefers the versions in its output file.
        command = ["uv", "pip", "compile", "wanted", "--overrides", "overrides", "--output-file", "chosen.txt"]
        command += ["--python-version", PYTHON, "--python-platform", machine, "--quiet", "--no-annotate"]
        command += ["--only-binary", ":all:", *(f"--no-binary={name}" for name in PURE_SOURCES), *options]
        environment = os.environ | {"MACOSX_DEPLOYMENT_TARGET": "14.0"}  # PyTorch's wheels need it.
        if subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.DEVNULL).returncode:
            sys.exit(f"lock.py: uv found no versions for Python {PYTHON} on {machine}; the lock is unchanged")
        chosen = pins(Path(folder, "chosen.txt").read_text())
    return {pin.partition("+")[0] for pin in chosen if not PART_OF_TORCH.fullmatch(pin.partition("==")[0])}


def resolved_lock(old_lock: str, options: Sequence[str]) -> str:
    """Return the text of a lock for the ranges in pyproject.toml."""
    table = project()
    extras = [lines for name, lines in table["optional-dependencies"].items() if not name.startswith("tested")]
    everything = [*table["dependencies"], *(line for lines in extras for line in lines), "transformers[serving]"]
    old_pins = [Requirement(line) for line in pins(old_lock)]
    sections: dict[str, dict[str, set[str]]] = {RUNTIME: defaultdict(set), OTHERS: defaultdict(set)}
    first: set[str] = set()
    for platform, (machine, *other_machines) in PLATFORMS.items():
        print(f"resolving for {platform}", file=sys.stderr)
        # CI tests the first platform, so the others take its versions wherever they can.
        own = {f"{pin.name}{pin.specifier}" for pin in old_pins if needs(platform, pin)}
        if first:
            chosen = resolve(everything, machine, _preferring(first, own))
        else:
            chosen = first = resolve(everything, machine, own, options)
        needed = resolve(table["dependencies"], machine, chosen)
        for other in other_machines:
            if missing := resolve(table["dependencies"], other, needed) ^ needed:
                sys.exit(f"lock.py: {machine} and {other} differ in {sorted(missing)}; the lock is unchanged")
        for pin in chosen:
            sections[RUNTIME if pin in needed else OTHERS][pin].add(platform)
    return HEADER + "".join(f"\n{title}{_lines(section)}" for title, section in sections.items())


def _preferring(best: set[str], others: set[str]) -> set[str]:
    return set({pin.partition("==")[0]: pin for pin in (*others, *best)}.values())


def _lines(section: dict[str, set[str]]) -> str:
    ordered = sorted(section, key=lambda pin: pin.split("=="))
    return "".join("; ".join(filter(None, (pin, marker(section[pin])))) + "\n" for pin in ordered)


def generated(lock: str) -> dict[Path, str]:
    """Return the text that each generated file must have."""
    needed = pins(lock.partition(OTHERS)[0])
    without_torch = [pin for pin in needed if not pin.startswith("torch==")]
    extras = _toml_list("tested", needed) + _toml_list("tested-except-torch", without_torch)
    before, _, rest = (ROOT / "pyproject.toml").read_text("utf-8").partition(BEGIN)
    return {
        ROOT / "pyproject.toml": before + BEGIN + extras + rest[rest.index(END) :],
        ROOT / "src/atoll/constraints.txt": lock,
    }


def _toml_list(name: str, values: list[str]) -> str:
    rows = ["   "]
    for item in (f" {json.dumps(value)}," for value in values):
        if len(rows[-1] + item) > 120:
            rows.append("   ")
        rows[-1] += item
    return "\n".join([f"{name} = [", *rows, "]\n"])


def applicable(lines: Iterable[str], extra: str = "") -> list[Requirement]:
    """Return the requirements that apply to this Python."""
    return [each for each in map(Requirement, lines) if not each.marker or each.marker.evaluate({"extra": extra})]


def closure(wanted: list[Requirement]) -> dict[str, list[Requirement]]:
    """Return what these requirements and the installed packages behind them ask of each package."""
    found = defaultdict(list)
    followed = set()
    waiting = list(wanted)
    while waiting:
        requirement = waiting.pop()
        name = canonicalize_name(requirement.name)
        if PART_OF_TORCH.fullmatch(name):
            continue
        found[name].append(requirement)
        for extra in {"", *requirement.extras}:
            if (name, extra) not in followed:
                followed.add((name, extra))
                waiting += applicable(metadata.requires(name) or [], extra)
    return found


def faults(lock: str, declared: list[str]) -> list[str]:
    """Return how this environment differs from the lock, or could. ``declared`` are the requirements of atoll."""
    locked = {pin.name: pin for pin in applicable(pins(lock.partition(OTHERS)[0]))}
    tested = {(canonicalize_name(each.name), each.specifier) for each in applicable(declared, "tested")}
    needed = closure(applicable(declared))
    found = [f"{name} is locked, but atoll does not need it" for name in locked if name not in needed]
    for name, requirements in needed.items():
        version = metadata.version(name)
        if name not in locked:
            found.append(f"atoll needs {name}, which is not locked")
        elif version not in locked[name].specifier:
            found.append(f"{name} {version} is installed, but the lock has {locked[name].specifier}")
        elif (name, locked[name].specifier) not in tested:
            found.append(f"atoll[tested] lacks {name}{locked[name].specifier}")
        found += [f"{name} {version} is not {each.specifier}" for each in requirements if version not in each.specifier]
    return found


def main(arguments: list[str]) -> None:
    lock = ROOT / "constraints.txt"
    if arguments == ["--verify"]:
        if found := faults(lock.read_text("utf-8"), metadata.requires("atoll") or []):
            sys.exit("\n".join(found))
        print(f"{sys.prefix}: atoll has exactly the locked versions")
        return
    if arguments[:1] == ["--resolve"]:
        if shutil.which("uv") is None:
            sys.exit("lock.py: resolving needs uv; install it with `pipx install uv`")
        lock.write_text(resolved_lock(lock.read_text("utf-8"), arguments[1:]), "utf-8")
    elif arguments:
        sys.exit(__doc__)
    for path, text in generated(lock.read_text("utf-8")).items():
        path.write_text(text, "utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])
