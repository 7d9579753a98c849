"""``atoll env``, with the real pip in a new environment, and with packages that the test makes."""

import subprocess
import sys
import sysconfig
import venv
import zipfile

import pytest

from atoll import installation
from atoll.__main__ import run


def write_wheel(folder, name, version, *requirements):
    info = f"{name}-{version}.dist-info"
    needs = "".join(f"Requires-Dist: {requirement}\n" for requirement in requirements)
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{needs}")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


@pytest.mark.long
def test_an_installed_package_changes_only_if_it_is_named(tmp_path, monkeypatch):
    for version in ("1", "2"):
        write_wheel(tmp_path, "shared", version)
    write_wheel(tmp_path, "sidetool", "1", "shared>=2")
    venv.create(tmp_path / "env", symlinks=True)
    (site,) = tmp_path.glob("env/lib/python3.*/site-packages")
    (site / "borrowed.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})")
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))

    def install(*packages):
        command = [tmp_path / "env/bin/python", "-m", "atoll", "env", "install", *packages]
        done = subprocess.run(command, capture_output=True, text=True)
        return done.returncode, sorted(path.stem for path in site.glob("*.dist-info"))

    assert install("shared==1") == (0, ["shared-1"])
    assert install("sidetool") == (7, ["shared-1"])
    assert install("sidetool", "shared>1") == (0, ["shared-2", "sidetool-1"])


def test_new_packages_are_locked_and_installed_ones_are_kept(monkeypatch):
    monkeypatch.setattr(installation, "_installed", lambda: {"torch": "2.13.0+cu126", "numpy": "9", "rich": "1"})
    held = installation.held_versions(["LM_Eval", "numpy>=1", "Rich>1", "wandb<0.1"])
    assert (held["torch"], held["numpy"]) == ("2.13.0+cu126", "9")
    assert "lm-eval" in held
    assert not {"rich", "wandb", "chardet"} & set(held)
    assert "chardet" in installation.held_versions(["wandb"])


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("words", "advice"),
    [
        (["install", "--", "--index-url=x"], "is not a package"),
        (["install", "atoll[wandb]"], "instead of atoll"),
        (["run", "no-such-program", "--help"], "atoll env install PACKAGE"),
    ],
)
def test_a_mistake_is_explained(words, advice, capsys):
    assert run(["env", *words]) == 2
    assert advice in capsys.readouterr().err


@pytest.mark.slow
def test_a_program_gets_its_arguments_and_decides_the_exit_code():
    script = "import sys; print(sys.prefix, sys.argv[1:]); sys.exit(42)"
    command = [sys.executable, "-m", "atoll", "env", "run", "python", "-c", script, "--help", "--", "a b"]
    done = subprocess.run(command, env={"PATH": "/usr/bin"}, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (42, f"{sys.prefix} ['--help', '--', 'a b']\n")
