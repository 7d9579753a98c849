"""A node keeps Linux and Windows awake, and its service keeps WSL2 running."""

import asyncio
import getpass
import os
import re
import shutil
import subprocess

import pytest

from atoll.__main__ import run
from atoll.node.runtime.checks import own_pc
from atoll.node.runtime.duties import stay_awake
from atoll.node.runtime.options import NodeOptions
from atoll.node.runtime.own_pc import signals, sleep_lock, windows, wsl_startup
from atoll.node.runtime.own_pc.sleep_lock import SleepLock
from atoll.protocol.wire.identity import Ed25519Signer
from tests.real import leaks
from tests.real.harness import until
from tests.support.programs import foreign, named, script

ADDRESS = f"atoll:{'ab' * 32}@/ip4/127.0.0.1/tcp/9/p2p/{Ed25519Signer.from_seed(bytes(32)).peer_id}"
HOLD = 'echo "$$ $1" >>"$HOME/held"; exec cat'
REFUSE_BEFORE_LOGIN = (
    'echo "$1" >>"$HOME/asked"; test -e "$HOME/login" || { echo "Failed to inhibit: Access denied" >&2; exit 1; }; '
)


@pytest.fixture(autouse=True)
def machine(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:/usr/bin:/bin")
    monkeypatch.delenv("WSL_DISTRO_NAME", raising=False)
    monkeypatch.setattr(windows, "WSL_FOLDER", tmp_path / "wsl")
    monkeypatch.setattr(windows, "SYSTEM_FOLDER", tmp_path / "System 32")
    monkeypatch.setattr(sleep_lock, "CAFFEINATE", None)
    monkeypatch.setattr(sleep_lock, "SYSTEMD_FOLDER", tmp_path)
    monkeypatch.setattr(sleep_lock, "DISPLAY_MANAGER", tmp_path / "desktop")
    monkeypatch.setattr(sleep_lock, "LOGIND_FOLDERS", (tmp_path,))
    monkeypatch.setattr(sleep_lock, "GNOME_INHIBIT", "atest-gnome-inhibit")
    monkeypatch.setattr(sleep_lock, "GNOME_POWER", f"power-{os.getpid()}")
    monkeypatch.setattr(own_pc, "LINGER_FOLDER", tmp_path)
    monkeypatch.setattr(own_pc, "SYSTEM_UNITS", tmp_path / "system")


def held(folder):
    """Return the first argument of each program that holds a lock now."""
    lines = (folder / "held").read_text().splitlines() if (folder / "held").exists() else []
    return [word for pid, word in map(str.split, lines) if leaks.alive(int(pid))]


@pytest.mark.parametrize(("is_wsl", "argument"), [(False, "--what=sleep"), (True, "-NoProfile")])
def test_the_machine_is_awake_only_while_the_node_works_on_mains_power(tmp_path, monkeypatch, is_wsl, argument):
    script(tmp_path / "bin" / "systemd-inhibit", HOLD)
    script(windows.SYSTEM_FOLDER / windows.POWERSHELL, HOLD)
    if is_wsl:
        windows.WSL_FOLDER.mkdir()
    now = {}
    monkeypatch.setattr(stay_awake, "LOOK_EVERY", 0.01)
    monkeypatch.setattr(signals, "READ_EVERY", 0.0)
    monkeypatch.setattr(stay_awake, "is_on_battery", lambda: now["is_unplugged"])

    async def main():
        task = asyncio.create_task(stay_awake.stay_awake_while(lambda: now["is_working"], SleepLock(pytest.fail)))
        for is_working, is_unplugged in [(True, False), (True, True), (True, False), (False, False), (True, False)]:
            now.update(is_working=is_working, is_unplugged=is_unplugged)
            expected = [argument] if is_working and not is_unplugged else []
            await asyncio.to_thread(until, f"the lock for {now}", lambda: held(tmp_path) == expected, 30)  # noqa: B023
        task.cancel()
        await asyncio.wait([task])

    asyncio.run(main())
    assert held(tmp_path) == []


@pytest.mark.parametrize(("is_wsl", "argument"), [(False, "--what=sleep"), (True, "-NoProfile")])
def test_a_server_keeps_the_machine_awake_on_mains_power(tmp_path, monkeypatch, is_wsl, argument):
    script(tmp_path / "bin" / "systemd-inhibit", HOLD)
    script(windows.SYSTEM_FOLDER / windows.POWERSHELL, HOLD)
    if is_wsl:
        windows.WSL_FOLDER.mkdir()
    monkeypatch.setattr(stay_awake, "LOOK_EVERY", 0.01)
    monkeypatch.setattr(signals, "READ_EVERY", 0.0)
    monkeypatch.setattr(stay_awake, "is_on_battery", (tmp_path / "unplugged").exists)
    warnings = []
    with stay_awake.staying_awake(warnings.append):
        until("the lock", lambda: held(tmp_path) == [argument], 30)
        (tmp_path / "unplugged").touch()
        until("its release", lambda: held(tmp_path) == [], 30)
        (tmp_path / "unplugged").unlink()
        until("the lock", lambda: held(tmp_path) == [argument], 30)
    assert (held(tmp_path), warnings) == ([], [])


def test_no_way_stops_the_screen_from_locking(tmp_path, monkeypatch):
    script(tmp_path / "bin" / sleep_lock.GNOME_INHIBIT, HOLD)
    with foreign(named(tmp_path, sleep_lock.GNOME_POWER), 600):
        logind, gnome = sleep_lock.ways()
    assert [word for word in logind.command if word.startswith("--what")] == ["--what=sleep"]
    assert (gnome.command[1:3], gnome.command.count("--inhibit")) == (("--inhibit", "suspend"), 1)
    windows.WSL_FOLDER.mkdir()
    (powershell,) = sleep_lock.ways()
    system_required, execution_required = "1", "3"
    requested = re.findall(r"PowerSetRequest\(request, (\d)\)", powershell.command[-1])
    assert sorted(requested) == [system_required, execution_required]
    assert '"' not in powershell.command[-1]
    monkeypatch.setattr(sleep_lock, "CAFFEINATE", "caffeinate")
    (caffeinate,) = sleep_lock.ways()
    assert [word for word in caffeinate.command if word.startswith("-")] == ["-i", "-w"]


@pytest.mark.parametrize(
    ("files", "fix"),
    [
        ({"desktop": ""}, "turn off automatic suspend"),
        ({"logind.conf": "IdleAction=ignore", "logind.conf.d/a.conf": "IdleAction=suspend"}, "set IdleAction"),
        ({"logind.conf": "#IdleAction=suspend\nIdleActionSec=30min"}, ""),
    ],
)
def test_a_missing_lock_is_requested_again_and_told_once_if_the_machine_sleeps(tmp_path, monkeypatch, files, fix):
    script(tmp_path / "bin" / "systemd-inhibit", REFUSE_BEFORE_LOGIN + HOLD)
    (tmp_path / "logind.conf.d").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    (finding,) = own_pc.check_own_pc(NodeOptions(""), has_gpu=False)
    assert finding.status == ("warning" if fix else "skipped")
    assert "(Failed to inhibit: Access denied)" in finding.message
    assert fix in finding.fix

    def requests():
        return (tmp_path / "asked").read_text().split()

    warnings = []
    lock = SleepLock(warnings.append)
    until("the refusal", lambda: lock.hold() or not lock._processes, 30)
    assert len(requests()) == 2, "only the doctor and the node's first attempt may have asked"
    monkeypatch.setattr(sleep_lock, "ASK_EVERY", 0.0)
    until("more refusals", lambda: lock.hold() or len(requests()) > 4, 30)
    (tmp_path / "login").touch()
    until("the lock", lambda: lock.hold() or held(tmp_path), 30)
    (process,) = lock._processes.values()
    process.kill()
    process.wait()
    until("the lost lock", lambda: lock.hold() or held(tmp_path), 30)
    lock.release()
    assert set(requests()) == {"--what=sleep"}
    assert warnings == ([str(finding)] if fix else [])
    assert [finding.status for finding in own_pc.check_own_pc(NodeOptions(""), has_gpu=False)] == ["ok"]


def test_a_service_gets_gnomes_lock_after_each_login(tmp_path, monkeypatch):
    monkeypatch.delenv("DBUS_SESSION_BUS_ADDRESS", raising=False)
    monkeypatch.setattr(sleep_lock, "ASK_EVERY", 0.0)
    script(tmp_path / "bin" / "systemd-inhibit", HOLD)
    script(tmp_path / "bin" / sleep_lock.GNOME_INHIBIT, 'echo "$DBUS_SESSION_BUS_ADDRESS" >>"$HOME/buses"; ' + HOLD)
    power = named(tmp_path, sleep_lock.GNOME_POWER)
    lock = SleepLock(pytest.fail)
    until("logind's lock", lambda: lock.hold() or held(tmp_path) == ["--what=sleep"], 30)
    for _ in range(2):
        with foreign(power, 600) as session:
            until("both locks", lambda: lock.hold() or held(tmp_path) == ["--what=sleep", "--inhibit"], 30)
        until("the logout", lambda: not leaks.alive(session), 30)
    lock.release()
    assert (tmp_path / "buses").read_text().split() == [f"unix:path=/run/user/{os.getuid()}/bus"] * 2
    assert held(tmp_path) == []


def test_the_doctor_warns_if_only_gnome_refuses(tmp_path):
    script(tmp_path / "bin" / "systemd-inhibit", HOLD)
    script(tmp_path / "bin" / sleep_lock.GNOME_INHIBIT, REFUSE_BEFORE_LOGIN + HOLD)
    with foreign(named(tmp_path, sleep_lock.GNOME_POWER), 600):
        logind, gnome = own_pc.check_own_pc(NodeOptions(""), has_gpu=False)
    assert (logind.status, gnome.status, "GNOME's power settings" in gnome.fix) == ("ok", "warning", True)


def test_the_printed_commands_give_windows_what_the_doctor_misses_and_can_be_undone(tmp_path, monkeypatch, capsys):
    windows.WSL_FOLDER.mkdir()
    script(tmp_path / "bin" / "wslpath", r"printf '%s\n' '\\wsl.localhost\Ubuntu-24.04\'")
    registry = 'case $1 in add) printf %s "$7" >"$HOME/$4";; query) test -e "$HOME/$4";; delete) rm "$HOME/$4";; esac'
    script(windows.SYSTEM_FOLDER / "reg.exe", registry)
    script(windows.SYSTEM_FOLDER / windows.POWERSHELL, 'printf %s "$3" >"$HOME/started"')
    monkeypatch.setattr(wsl_startup, "is_kept_running", lambda: "wsl.exe" in (tmp_path / "started").read_text())

    def findings():
        return [one for one in own_pc.check_own_pc(NodeOptions(""), has_gpu=False) if one.check == "service"]

    assert [finding.status for finding in findings()] == ["skipped"]
    assert run(["node", ADDRESS, "--give-way", "--pause-for", "a b,c", "--service", "systemd"]) == 0
    printed = capsys.readouterr().out
    assert "loginctl enable-linger $USER" in printed
    add, start, remove = [line.strip() for line in printed.splitlines() if ".exe" in line]
    (unit,) = tmp_path.glob("systemd/user/*.service")
    assert '"--give-way" "--pause-for=a b,c"' in unit.read_text()
    (unit.parent / "default.target.wants").mkdir()
    os.link(unit, unit.parent / "default.target.wants" / unit.name)
    assert [finding.fix for finding in findings()] == ["run `sudo loginctl enable-linger $USER`", add, start]

    (tmp_path / getpass.getuser()).touch()
    subprocess.run(f"{add} && {start}", shell=True, check=True)
    started = (tmp_path / "started").read_text()
    assert "wsl.exe '-d Ubuntu-24.04 --exec flock" in started
    assert (tmp_path / "atoll-Ubuntu-24.04").read_text().endswith(started)
    assert [finding.status for finding in own_pc._check_wsl_service()] == ["ok"]
    subprocess.run(remove, shell=True, check=True)
    assert [finding.fix for finding in own_pc._check_wsl_service()] == [add]


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("wine"), reason="needs wine")
def test_wines_registry_takes_the_printed_commands(tmp_path, monkeypatch):
    def shell(command):
        subprocess.run(command, shell=True, check=True, timeout=120)

    monkeypatch.setenv("WSL_DISTRO_NAME", "Ubuntu-24.04")
    monkeypatch.setenv("WINEPREFIX", str(tmp_path / "wine"))
    monkeypatch.setenv("WINEDLLOVERRIDES", "mscoree,mshtml=")  # Wine would offer to download them.
    script(windows.SYSTEM_FOLDER / "reg.exe", 'exec wine reg "$@"')
    commands = wsl_startup.commands()
    try:
        shell("wine wineboot --init")
        assert not wsl_startup.has_entry()
        shell(commands.add)
        assert wsl_startup.has_entry()
        stored = windows.run("reg.exe", "query", wsl_startup.RUN_KEY).stdout
        assert f"Hidden wsl.exe '-d Ubuntu-24.04 --exec {' '.join(wsl_startup.KEEPER)}'" in stored
        shell(commands.remove)
        assert not wsl_startup.has_entry()
    finally:
        shell("wineserver --wait")
