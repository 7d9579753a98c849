"""Check that a wheel, or an installation of atoll, holds exactly the files of this source tree.

Usage: ``python tests/check_wheel.py WHEEL_OR_SITE_PACKAGES``. Prints any problems and then exits with code 1.
"""

import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

PACKAGES = ("protocol", "node", "organiser", "bootstrap", "cli")
ROOT = Path(__file__).resolve().parent.parent


def files(folder: Path | zipfile.Path, prefix: str) -> Iterator[str]:
    """Yield the path of every file below a folder, after ``prefix``. Bytecode and hidden files are left out."""
    for entry in folder.iterdir():
        if entry.name == "__pycache__" or entry.name.startswith("."):
            continue
        if entry.is_dir():
            yield from files(entry, f"{prefix}{entry.name}/")
        else:
            yield prefix + entry.name


def faults(installed: Path | zipfile.Path) -> list[str]:
    """Return the problems of a ``site-packages`` folder or of the root folder of a wheel."""
    metadata = next((entry for entry in installed.iterdir() if entry.name.endswith(".dist-info")), None)
    if metadata is None or not (metadata / "METADATA").exists() or not (installed / "atoll/").exists():
        return ["the package or its METADATA is missing"]
    found = []
    scripts = metadata / "entry_points.txt"
    if not scripts.exists() or "atoll = atoll.__main__:main" not in scripts.read_text(encoding="utf-8"):
        found.append("the console script `atoll` is missing")
    if not (metadata / "licenses/LICENSE").exists():
        found.append("the LICENSE is missing")

    # In a checkout without symbolic links, the links to the packages are plain files.
    expected = set(files(ROOT / "src" / "atoll", "atoll/")) - {f"atoll/{package}" for package in PACKAGES}
    for package in PACKAGES:
        expected |= set(files(ROOT / package, f"atoll/{package}/"))
    content = {name for name in files(installed, "") if ".dist-info/" not in name and not name.endswith(".pth")}
    found += [f"{name} is missing; see package-data in pyproject.toml" for name in sorted(expected - content)]
    found += [f"{name} is not in the source tree" for name in sorted(content - expected)]
    return found


def main(arguments: list[str]) -> int:
    if len(arguments) != 1:
        print("usage: check_wheel.py WHEEL_OR_SITE_PACKAGES", file=sys.stderr)
        return 2
    path = Path(arguments[0])
    if path.is_dir():
        found = faults(path)
    else:
        with zipfile.ZipFile(path) as archive:
            found = faults(zipfile.Path(archive))
    for fault in found:
        print(f"{path}: {fault}", file=sys.stderr)
    if not found:
        print(f"{path}: complete")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
