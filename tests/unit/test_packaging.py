"""Tests of the packaging: the layout, the declared dependencies, the Makefile and the CI scripts."""

import importlib
import importlib.metadata
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
import zipfile
from importlib import resources
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import atoll

from ..check_wheel import faults
from ..support.source_tree import PACKAGES, imports, sources

pytestmark = pytest.mark.cold

TREE = Path(__file__).resolve().parents[2]

checkout = pytest.mark.skipif(not (TREE / "Makefile").exists(), reason="needs the whole source tree, not a wheel")

# Import names that differ from the name of their distribution.
DISTRIBUTIONS = {
    "kingfisher_sdk": "kingfisher-secret-scanner",
    "pynvml": "nvidia-ml-py",
    "anydoc": "firecrawl-anydoc",
    "google": "protobuf",
    "yaml": "pyyaml",
}
# These extras also have packages that atoll may not import.
NOT_DECLARING = ("dev", "tested", "tested-except-torch")


def project() -> dict[str, Any]:
    with (TREE / "pyproject.toml").open("rb") as file:
        table: dict[str, Any] = tomllib.load(file)["project"]
        return table


def test_packages_are_typed_and_installed_under_one_name() -> None:
    for package in ("", *PACKAGES):
        module = importlib.import_module(".".join(filter(None, ("atoll", package))))
        assert resources.files(module).joinpath("py.typed").is_file(), f"{module.__name__} has no py.typed"
    distribution = importlib.metadata.distribution("atoll")
    assert distribution.version == atoll.__version__
    (entry,) = [e for e in distribution.entry_points if e.name == "atoll"]
    assert entry.value == "atoll.__main__:main"
    assert callable(entry.load())


@checkout
def test_git_stores_relative_symlinks_to_the_packages() -> None:
    for package in PACKAGES:
        link = TREE / "src" / "atoll" / package
        # Without support for symlinks, git writes the target of the link into a plain file.
        assert (os.readlink(link) if link.is_symlink() else link.read_text()) == f"../../{package}"
    if not (TREE / ".git").exists():
        return
    listed = subprocess.run(
        ["git", "ls-files", "-s", "src/atoll"], cwd=TREE, capture_output=True, text=True, check=True
    )
    modes = {line.split("\t")[1]: line.split()[0] for line in listed.stdout.splitlines()}
    assert {modes[f"src/atoll/{package}"] for package in PACKAGES} == {"120000"}


@pytest.mark.slow_after(1)
@checkout
@pytest.mark.parametrize("links", ["symlinks", "plain files"])
def test_a_wheel_holds_all_packages_and_their_data(links: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Builds a miniature of the source tree. .ci/install_tests installs the real one."""
    data = ["web/page.html", "web/static/app.js", "web/static/css/site.css", "web/board.json", "web/deploy/scrape.yml"]
    for package in PACKAGES:
        for name in ["__init__.py", "py.typed", "web/__init__.py", *data]:
            (tmp_path / package / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / package / name).touch()
    (tmp_path / "src/atoll").mkdir(parents=True)
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE", "src/atoll/__init__.py"):
        shutil.copy(TREE / name, tmp_path / name)
    for package in PACKAGES:
        link = tmp_path / "src/atoll" / package
        (link.symlink_to if links == "symlinks" else link.write_text)(f"../../{package}")
    # An earlier installation from this folder has left a module that has since been removed.
    (tmp_path / "build/lib/atoll/node").mkdir(parents=True)
    (tmp_path / "build/lib/atoll/node/removed.py").touch()
    build = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    done = subprocess.run([sys.executable, "-c", build], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "would be ignored" not in done.stderr

    monkeypatch.setattr("tests.check_wheel.ROOT", tmp_path)
    with zipfile.ZipFile(next(tmp_path.glob("dist/*.whl"))) as wheel:
        assert faults(zipfile.Path(wheel)) == []
        (tmp_path / "node/web/font.woff").touch()
        (tmp_path / "node/web/page.html").unlink()
        missing, stale = faults(zipfile.Path(wheel))
    assert missing.startswith("atoll/node/web/font.woff is missing")
    assert stale == "atoll/node/web/page.html is not in the source tree"


def test_nothing_is_imported_by_a_generic_name() -> None:
    for package in PACKAGES:
        for path in sources(package):
            roots = {name.split(".")[0] for name in imports(path)}
            assert not roots & set(PACKAGES), f"{path}: write `from atoll.{package}...`"


@checkout
def test_what_is_imported_is_declared() -> None:
    table = project()
    extras = [
        line for extra, lines in table["optional-dependencies"].items() if extra not in NOT_DECLARING for line in lines
    ]
    declared = {canonicalize_name(Requirement(line).name) for line in (*table["dependencies"], *extras)}
    for package in PACKAGES:
        for path in sources(package):
            for name in imports(path):
                root = name.split(".")[0]
                if root in sys.stdlib_module_names or root == "atoll":
                    continue
                distribution = canonicalize_name(DISTRIBUTIONS.get(root, root))
                assert distribution in declared, f"{path} imports {root}, which pyproject.toml does not declare"


@checkout
def test_make_help_lists_every_target() -> None:
    makefile = (TREE / "Makefile").read_text(encoding="utf-8")
    phony = set(re.findall(r"^\.PHONY: ([\w-]+)$", makefile, re.MULTILINE))
    assert phony >= {"help", "swarm", "test", "test-slow", "test-long", "lint", "types", "format", "wheel", "clean"}
    shown = subprocess.run(
        ["make", "--no-print-directory"], cwd=TREE, capture_output=True, text=True, check=True
    ).stdout
    assert {line.split()[0] for line in shown.splitlines() if line.startswith("  ")} == phony


@checkout
@pytest.mark.parametrize("interpreter", ["no-such-python", "old"])
def test_make_says_what_is_wrong_with_python(interpreter: str, tmp_path: Path) -> None:
    if interpreter == "old":
        fake = tmp_path / "python3"
        fake.write_text(
            '#!/bin/sh\n[ "$1" = --version ] && { printf "Python 3.9.2\\nCopyright\\n"; exit 0; }\nexit 1\n'
        )
        fake.chmod(0o755)
        interpreter = str(fake)
    done = subprocess.run(
        ["make", "install", f"PYTHON={interpreter}", f"VENV={tmp_path / 'venv'}"],
        cwd=TREE,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 2
    assert "Python 3.15" in done.stderr
    assert "Copyright" not in done.stderr, "only the first line of the version is shown"
    assert not (tmp_path / "venv").exists()


def make(folder: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run the Makefile with ``folder`` as the project folder, so that nothing in the checkout is removed."""
    for name in ("pyproject.toml", "constraints.txt"):
        (folder / name).touch()
    shutil.copy(TREE / ".python-version", folder)
    (folder / "src").mkdir(exist_ok=True)
    command = ["make", "-f", str(TREE / "Makefile"), "SOURCES=src", *arguments]
    return subprocess.run(command, cwd=folder, env={**os.environ, **variables}, capture_output=True, text=True)


@checkout
def test_make_touches_no_folder_that_is_not_an_environment(tmp_path: Path) -> None:
    kept = tmp_path / "letters" / "draft.txt"
    kept.parent.mkdir()
    kept.write_text("dear reader")
    for target in ("install", "distclean"):
        done = make(tmp_path, target, "VENV=letters")
        assert done.returncode != 0
        assert "'letters'" in done.stderr
        assert kept.read_text() == "dear reader"


@checkout
@pytest.mark.parametrize("name", ["my letters", "my:letters", "my$letters", "my'letters", "my=letters", ""])
def test_make_refuses_unsafe_environment_names(name: str, tmp_path: Path) -> None:
    (tmp_path / "my").write_text("dear reader")
    done = make(tmp_path, "install", f"VENV={name}", "PYTHON=no-such-python")
    assert done.returncode == 2
    assert "VENV" in done.stderr
    assert "no-such-python" not in done.stderr, "the name is checked first"
    assert (tmp_path / "my").read_text() == "dear reader"


PYTHON = """#!/bin/sh
# A fake Python that can create environments. LACKS selects its fault: too old, no pip, or a failing pip.
case "$*" in
    *version_info*) [ "$LACKS" != python ] ;;
    *venv*) for last; do :; done; mkdir -p "$last/bin"; : >"$last/pyvenv.cfg"; cp "$0" "$last/bin/" ;;
    *pip\\ --version) [ "$LACKS" != pip ] ;;
    *pip\\ install*) [ "$LACKS" != packages ] ;;
esac
"""


@pytest.mark.slow_after(2)
@checkout
@pytest.mark.parametrize(
    ("lacks", "word"), [("python", "Python 3.15"), ("pip", "-m ensurepip"), ("packages", ""), ("nothing", "")]
)
def test_make_empties_only_an_environment_that_it_has_made(lacks: str, word: str, tmp_path: Path) -> None:
    def run(target: str, lacks: str) -> subprocess.CompletedProcess[str]:
        return make(tmp_path, target, "VENV=mine", f"PYTHON={good}", LACKS=lacks)

    good, mine = tmp_path / "python", tmp_path / "mine"
    good.write_text(PYTHON.replace('"$LACKS" != python', "1"))
    (mine / "bin").mkdir(parents=True)
    (mine / "bin" / "python").write_text(PYTHON)
    for program in (good, mine / "bin" / "python"):
        program.chmod(0o755)
    (mine / "pyvenv.cfg").write_text("home = /usr/bin\ncommand = /usr/bin/python3 -m venv mine\n")
    (mine / "work.txt").write_text("of years")
    for _ in range(2):  # the second run finds the mark of an interrupted installation
        done = run("install", lacks)
        assert (done.returncode == 0) == (lacks == "nothing")
        assert word in done.stderr
        assert (mine / "work.txt").exists(), done.stdout
    assert run("distclean", lacks).returncode != 0
    assert (mine / "work.txt").exists()

    shutil.rmtree(mine)
    assert run("install", "packages").returncode != 0
    (mine / "work.txt").write_text("of make")
    done = run("install", "nothing")
    assert done.returncode == 0, done.stderr
    assert not (mine / "work.txt").exists(), "an interrupted installation is repeated from scratch"
    # An environment from an older Makefile has no mark, and is recognised only under the name .venv.
    (mine / ".atoll-made").unlink()
    (mine / "pyvenv.cfg").write_text("command = /usr/bin/python3 -m venv --clear mine\n")
    assert run("distclean", "nothing").returncode != 0
    mine.rename(tmp_path / ".venv")
    assert make(tmp_path, "distclean").returncode == 0
    assert not (tmp_path / ".venv").exists()


@checkout
def test_no_file_names_a_package_index() -> None:
    """A package index is the user's pip setting or build argument, and never part of the project."""
    files = ["Makefile", "pyproject.toml", "constraints.txt", "README.md", "CONTRIBUTING.md", "CHANGELOG.md", ".ci/run"]
    paths = [TREE / name for name in files] + [
        p for d in ("docker", "docs") for p in (TREE / d).rglob("*") if p.is_file()
    ]
    for path in paths:
        if path.suffix in {".png", ".pdf"}:
            continue
        assert not re.search(r"\bpypi\.|pythonhosted|download\.pytorch|simple/", path.read_text(encoding="utf-8")), path


@checkout
def test_scripts_are_executable() -> None:
    for name in (".ci/run", ".ci/install_programs", ".ci/install_tests", "docker/entrypoint.sh"):
        path = TREE / name
        assert os.access(path, os.X_OK), f"{name} is not executable"
        assert path.read_bytes().startswith(b"#!")


CHECKS = """
beside 60 "beside" sh -c 'exit 5'
step 60 "good" true || true
step 60 "bad" sh -c 'exit 3' || true
step 1 "slow" sleep 60 || true
collect
step 20 "endless" sh -c 'trap "echo asked; exit" INT; echo begun; while :; do sleep 0.1; done'
"""


@pytest.mark.slow_after(1)
@checkout
@pytest.mark.parametrize("sent", [signal.SIGINT, signal.SIGTERM])
def test_ci_reports_each_step_and_stops_on_a_signal(sent: signal.Signals, tmp_path: Path) -> None:
    head, begins, _ = (TREE / ".ci" / "run").read_text(encoding="utf-8").partition("\nstep ")
    assert begins
    script = tmp_path / ".ci" / "run"
    script.parent.mkdir()
    script.write_text(head + CHECKS)
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    # A shell cannot trap a signal that was ignored when it started, and background jobs of scripts ignore SIGINT.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    with subprocess.Popen(["bash", script], stdout=subprocess.PIPE, text=True, env=environment) as process:
        signal.signal(signal.SIGINT, before)
        assert process.stdout is not None
        said = []
        for line in process.stdout:
            said.append(line)
            if line == "begun\n":
                process.send_signal(sent)
    text = "".join(said)
    assert "good: passed" in text
    for title, code in {"beside": 5, "bad": 3, "slow": 124}.items():
        assert f"{title}: FAILED with exit code {code} " in text
    assert said[-1] == "asked\n"
    assert process.returncode == 128 + sent
    assert [path.name for path in tmp_path.iterdir()] == [".ci"], "the temporary folder was removed"


REPORT = """<testsuites><testsuite>
<testcase classname="tests.a" name="test_good"/>
<testcase classname="tests.a" name="{name}"><failure message="assert 1 == 2&#10;details">trace</failure></testcase>
</testsuite></testsuites>"""


@checkout
def test_ci_ends_with_the_tests_that_failed_in_this_run(tmp_path: Path) -> None:
    whole = (TREE / ".ci" / "run").read_text(encoding="utf-8")
    head, end = whole.partition("\nstep ")[0], whole[whole.rindex("\necho\n") :]
    for folder in (".ci", ".reports", ".venv/bin"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / ".venv" / "bin" / "python").symlink_to(sys.executable)
    shutil.copy(TREE / ".ci" / "failed_tests.py", tmp_path / ".ci")
    (tmp_path / ".reports" / "earlier.xml").write_text(REPORT.format(name="test_earlier"))
    (tmp_path / "report").write_text(REPORT.format(name="test_bad"))
    step = "step 60 tests sh -c 'sleep 0.1; cp report .reports/test.xml; exit 1' || true"
    (tmp_path / ".ci" / "run").write_text(f"{head}\n{step}{end}")

    done = subprocess.run(["bash", tmp_path / ".ci" / "run"], capture_output=True, text=True, check=False)

    assert done.returncode == 1
    assert done.stdout.splitlines()[-4:] == [
        "",
        "tests.a::test_bad: assert 1 == 2",
        "failed: tests (exit code 1)",
        "steps: 0 passed, 1 failed",
    ]


@checkout
def test_ci_installs_the_packages_of_the_long_tests_where_no_other_step_runs(tmp_path: Path) -> None:
    (tmp_path / ".ci").mkdir()
    shutil.copy(TREE / ".ci" / "run", tmp_path / ".ci")
    for name, text in {"make": 'echo "$@" >>calls', ".ci/install_programs": ":"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}

    subprocess.run(["bash", tmp_path / ".ci" / "run", "long", "quick", "package"], env=environment, capture_output=True)

    folders = dict(line.split(" VENV=") for line in (tmp_path / "calls").read_text().splitlines())
    sharing = {call for call, folder in folders.items() if folder == folders["install-long"]}
    assert sharing == {"install-long", "test-long PARTS=real", "test-long PARTS=other"}


HASTY = f"""#!{sys.executable}
import os, signal, sys
os.setpgid(0, 0)
if not os.fork():
    os.execvp(sys.argv[3], sys.argv[3:])
signal.pause()
"""


@pytest.mark.slow
@checkout
def test_ci_stops_a_step_that_timeout_leaves_running(tmp_path: Path) -> None:
    """GNU timeout leaves its child running if it is interrupted before it has learned the child's process id.

    On a busy machine, that can happen even after the child has printed its first output.
    """
    head, _, _ = (TREE / ".ci" / "run").read_text(encoding="utf-8").partition("\nstep ")
    script, tool = tmp_path / ".ci" / "run", tmp_path / "timeout"
    script.parent.mkdir()
    script.write_text(head + CHECKS[CHECKS.index("\nstep 20") :])
    tool.write_text(HASTY)
    tool.chmod(0o755)
    environment = {**os.environ, "TMPDIR": str(tmp_path), "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    with subprocess.Popen(["bash", script], stdout=subprocess.PIPE, text=True, env=environment) as process:
        assert process.stdout is not None
        said = []
        for line in process.stdout:
            said.append(line)
            if line == "begun\n":
                process.terminate()
    assert said[-1] == "asked\n"
    assert process.returncode == 128 + signal.SIGTERM


def smoke_report(**changes: Any) -> dict[str, Any]:
    peers = ["12D3KooWA", "12D3KooWB"]
    report: dict[str, Any] = {
        "run_id": "ab" * 32,
        "nodes": 2,
        "outer_steps": 3,
        "tokens": 1000,
        "val_loss": [[0, 5.5], [3, 4.0]],
        "digests_equal": True,
        "bytes_sent_per_node": {"node 1": 10, "node 2": 12},
        "seconds": 20.5,
        "rosters": [[1, peers], [2, peers], [3, peers]],
        "exit_codes": {"bootstrap": 0, "node 1": 0, "node 2": 0},
    }
    return report | changes


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({}, None),
        ({"digests_equal": False}, "same state"),
        ({"val_loss": [[0, 4.0], [3, 5.5]]}, "did not fall"),
        ({"val_loss": [[0, 4.0], [3, None]]}, "not a curve"),
        ({"bytes_sent_per_node": {"node 1": 10, "node 2": 0}}, "sent something"),
        ({"rosters": [[1, ["12D3KooWA"]]]}, "two members"),
        ({"exit_codes": {"bootstrap": 0, "node 1": 0, "node 2": -9}}, "ended with 0"),
        ({"outer_steps": 2}, "expected 3"),
        ({"run_id": "demo"}, "hexadecimal"),
    ],
)
def test_smoke_check_sees_faults(changes: dict[str, Any], word: str | None, tmp_path: Path) -> None:
    path = tmp_path / "report.json"
    path.write_text(json.dumps(smoke_report(**changes)))
    script = Path(__file__).resolve().parents[1] / "smoke_check.py"
    done = subprocess.run([sys.executable, str(script), str(path)], capture_output=True, text=True)
    assert done.returncode == (0 if word is None else 1)
    assert word is None or word in done.stderr
