"""The lock of the dependencies, what is generated from it, and the check of an installation against it."""

import os
import re
import runpy
from functools import partial
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

TREE = Path(__file__).resolve().parents[2]
lock = SimpleNamespace(**runpy.run_path(str(TREE / ".ci/lock.py")))
TEXT = (TREE / "constraints.txt").read_text("utf-8")
PINS = [Requirement(line) for line in lock.pins(TEXT)]
PROJECT = lock.project()

locked_environment = pytest.mark.skipif(
    os.environ.get("LOCK") == "/dev/null" or find_spec("lm_eval") is not None,
    reason="the newest versions are tried, or `make install-long` has replaced a locked one",
)


def declared():
    """Return atoll's requirements as the metadata of an installation has them."""
    tested = [Requirement(line) for line in PROJECT["optional-dependencies"]["tested"]]
    markers = [f"({pin.marker}) and extra == 'tested'" if pin.marker else "extra == 'tested'" for pin in tested]
    return PROJECT["dependencies"] + [f"{pin.name}{pin.specifier}; {m}" for pin, m in zip(tested, markers, strict=True)]


def test_the_generated_parts_are_current():
    stale = [path.name for path, text in lock.generated(TEXT).items() if path.read_text("utf-8") != text]
    assert stale == [], "run `python .ci/lock.py`"


def test_the_lock_leaves_the_build_of_torch_open():
    for line in lock.pins(TEXT):
        assert re.fullmatch(r"[a-z0-9-]+==[\w.]+(; .+)?", line), "a URL or a local version suits only some machines"
    assert [pin.name for pin in PINS if lock.PART_OF_TORCH.fullmatch(pin.name)] == []
    extras = PROJECT["optional-dependencies"]
    (torch,) = set(extras["tested"]) - set(extras["tested-except-torch"])
    assert re.fullmatch(r"torch==[\d.]+", torch), "the Dockerfile reads this line"


@pytest.mark.parametrize("platform", lock.PLATFORMS)
def test_every_platform_has_one_version_within_each_range(platform):
    needs = partial(lock.needs, platform)
    pins = list(filter(needs, PINS))
    versions = {pin.name: str(pin.specifier).removeprefix("==") for pin in pins}
    assert len(versions) == len(pins)
    ranges = [
        *PROJECT["dependencies"],
        *(line for lines in PROJECT["optional-dependencies"].values() for line in lines),
    ]
    for wanted in filter(needs, map(Requirement, ranges)):
        assert wanted.specifier.contains(versions[canonicalize_name(wanted.name)], prereleases=True), "run `make lock`"


@pytest.mark.parametrize("chosen", [{"linux"}, {"darwin"}, {"linux", "darwin"}])
def test_a_marker_selects_exactly_its_platforms(chosen):
    pin = Requirement("; ".join(filter(None, ("a==1", lock.marker(chosen)))))
    assert {platform for platform in lock.PLATFORMS if lock.needs(platform, pin)} == chosen


def test_the_package_the_image_and_the_workflows_name_one_python():
    assert PROJECT["requires-python"].startswith(f">={lock.PYTHON},")
    for name in ("docker/Dockerfile", ".github/workflows/ci.yml", ".github/workflows/release.yml"):
        assert set(re.findall(r"(?:python:|PYTHON=)(3\.\d+)", (TREE / name).read_text())) == {lock.PYTHON}, name


@locked_environment
def test_the_tests_run_on_the_locked_versions():
    assert lock.faults(TEXT, declared()) == [], "run `make install`, or `make lock`"
    pins = {pin.name: pin.specifier for pin in lock.applicable(lock.pins(TEXT))}
    for name in lock.closure(lock.applicable(PROJECT["optional-dependencies"]["dev"])):
        assert metadata.version(name) in pins[name], f"{name} differs: make install"


@locked_environment
def test_an_installation_that_differs_from_the_lock_is_noticed():
    other = re.sub(r"^mdurl==.*", "mdurl==0.0.1\nunused==1", TEXT, flags=re.MULTILINE).replace("\nvarint==", "\n# ")
    found = lock.faults(other, [line for line in declared() if not line.startswith("sympy==")])
    assert sorted(re.sub(r"\d[\d.]*", "N", fault) for fault in found) == [
        "atoll needs varint, which is not locked",
        "atoll[tested] lacks sympy==N",
        "mdurl N is installed, but the lock has ==N",
        "unused is locked, but atoll does not need it",
    ]
