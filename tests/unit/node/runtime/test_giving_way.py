"""``--give-way`` and ``--pause-for``: the signals, and the decision that follows from them."""

import contextlib
import os
import shutil
import subprocess
import sys
import threading
from types import SimpleNamespace

import pynvml
import pytest

from atoll.__main__ import run
from atoll.node.runtime.checks.own_pc import check_own_pc
from atoll.node.runtime.options import NodeOptions
from atoll.node.runtime.own_pc import giving_way, gpu_load, power, programs, signals, sleep_lock, windows
from atoll.node.runtime.own_pc.giving_way import Debounce, GivingWay
from atoll.node.runtime.own_pc.gpu_load import GpuLoad
from atoll.node.runtime.own_pc.signals import Probe, Signal, SignalUnavailable
from atoll.node.runtime.stages.box_channel import dump_options, load_options
from atoll.protocol.wire.identity import Ed25519Signer
from tests.support.fake_nvml import FakeNvml
from tests.support.programs import foreign, named, script

WAIT = "import time; time.sleep(600)"


@pytest.fixture(autouse=True)
def desktop(tmp_path, monkeypatch):
    """Make this a PC without a battery, outside any container and WSL."""
    monkeypatch.delenv("WSL_DISTRO_NAME", raising=False)
    monkeypatch.setattr(windows, "WSL_FOLDER", tmp_path / "wsl")
    monkeypatch.setattr(windows, "SYSTEM_FOLDER", tmp_path / "System32")
    monkeypatch.setattr(gpu_load, "PID_NAMESPACE", str(tmp_path / "no namespace"))
    monkeypatch.setattr(power, "POWER_SUPPLIES", tmp_path / "power")
    monkeypatch.setattr(sleep_lock, "ways", list)
    (tmp_path / "power").mkdir()


@pytest.fixture
def start(tmp_path):
    """Return a function that starts an idle program of somebody else under a name, and returns its process id."""
    with contextlib.ExitStack() as stack:
        yield lambda name: stack.enter_context(foreign(named(tmp_path, name), 600))


def supply(folder, name, **values):
    (folder / "power" / name).mkdir(exist_ok=True)
    for key, value in values.items():
        (folder / "power" / name / key).write_text(f"{value}\n")


def look(watch, now):
    """Return the decision after one more reading of each signal."""
    watch.poll(now)
    for probe in watch.probes:
        if probe._thread is not None:
            probe._thread.join()
    return watch.poll(now)


@pytest.mark.slow
def test_a_game_pauses_the_node_until_it_has_been_quiet_for_a_minute(monkeypatch, start):
    (card,) = FakeNvml(monkeypatch).cards
    watch, game = GivingWay(True, (), has_gpu=True), start("game")
    decisions = {}
    for now in range(0, 200, 2):
        is_busy = now in (10, 12) or 20 <= now < 40 or 70 <= now < 100  # A burst, the game, a menu and the game
        card.loads = [(game, 55)] if is_busy else []
        decisions[now] = look(watch, now)
    assert [now for now, reason in decisions.items() if reason] == list(range(24, 160, 2))
    assert decisions[24] == "game is using the GPU"


def test_a_program_that_keeps_coming_back_pauses_the_node_ever_less_often():
    hold, pauses = Debounce(), []
    for now in range(7200):
        was_paused = bool(hold.reason)
        hold.update("a backup" if now % 150 < 10 and not 3600 <= now < 6000 else "", now)
        if hold.reason and not was_paused:
            pauses.append(now)
    assert pauses == [0, 150, 300, 6000, 6150, 6300]


def test_the_reason_that_is_shown_changes_only_when_it_has_ended():
    hold, shown = Debounce(), []
    for now in range(300):
        hold.update("a" if now < 100 and now % 2 == 0 else "b", now)
        shown.append(hold.reason)
    assert shown == ["a"] * 158 + ["b"] * 142


def test_atoll_the_desktop_and_unknown_processes_do_not_count(tmp_path, monkeypatch, start):
    (card,) = FakeNvml(monkeypatch).cards
    (tmp_path / "atoll").write_text(WAIT)
    (tmp_path / "train.py").write_text(WAIT)
    with (
        foreign(sys.executable, tmp_path / "atoll", "node") as other_node,
        foreign(sys.executable, tmp_path / "train.py", "--name", "atoll") as other_script,
    ):
        card.loads = [(pid, 90) for pid in (os.getpid(), other_node, start("gnome-shell"), start("Xorg"), 2**22 + 1)]
        card.loads += [(start("browser"), 15), (other_script, 2**32 - 1), (0, 90)]
        assert GpuLoad().read() == ""
        card.loads.append((other_script, 16))
        assert GpuLoad().read().startswith("python")


def test_only_the_card_on_which_the_node_trains_counts(monkeypatch, start):
    first, second, old = FakeNvml(monkeypatch, cards=3).cards
    old.error = pynvml.NVML_ERROR_NOT_SUPPORTED
    load, game, trainer = GpuLoad(), start("game"), 2**22 + 1
    monkeypatch.setattr(gpu_load, "is_below_this_process", trainer.__eq__)
    first.loads = [(game, 90)]
    assert load.read() == ""
    second.loads = [(trainer, 99)]
    assert load.read() == ""
    first.loads = []
    second.loads = [(game, 90)]
    assert load.read() == "game is using the GPU"


@pytest.mark.parametrize("error", ["NOT_SUPPORTED", "NO_PERMISSION", "GPU_IS_LOST", "UNINITIALIZED", "UNKNOWN"])
def test_an_error_of_the_driver_is_told_once_and_ends_a_pause(monkeypatch, start, error):
    nvml = FakeNvml(monkeypatch)
    watch, warnings = GivingWay(True, (), has_gpu=True), []
    nvml.cards[0].loads = [(start("game"), 90)]
    assert [bool(look(watch, now)) for now in (0, 2, 4)] == [False, False, True]
    nvml.cards[0].error = getattr(pynvml, f"NVML_ERROR_{error}")
    for now in (6, 8, 70):
        reason = look(watch, now)
        watch.report_problems(warnings.append)
    (warning,) = warnings
    assert (reason, "It watches the battery; list your games" in warning) == ("", True)
    nvml.cards[0].error = 0  # As after sleep
    assert [bool(look(watch, now)) for now in (72, 74, 76)] == [False, False, True]
    assert nvml.starts > 1


@pytest.mark.parametrize(
    ("error", "words"),
    [
        ("LIBRARY_NOT_FOUND", "only NVIDIA's"),
        ("DRIVER_NOT_LOADED", "Not Loaded"),
        ("LIB_RM_VERSION_MISMATCH", "version"),
    ],
)
def test_a_driver_that_does_not_start_is_named(monkeypatch, error, words):
    FakeNvml(monkeypatch).init_error = getattr(pynvml, f"NVML_ERROR_{error}")
    with pytest.raises(SignalUnavailable, match=words):
        GpuLoad().read()


@pytest.mark.parametrize(("file", "words"), [("wsl", "WSL2 does not tell"), ("no namespace", "--pid=host")])
def test_the_doctor_says_what_a_node_cannot_see(tmp_path, monkeypatch, start, file, words):
    FakeNvml(monkeypatch).cards[0].loads = [(start("game"), 90)]
    monkeypatch.setattr("atoll.node.runtime.checks.own_pc.READ_EVERY", 0.0)
    (tmp_path / file).mkdir()
    battery, load, name, *_ = check_own_pc(NodeOptions("", give_way=True, pause_for=("game",)), has_gpu=True)
    assert (battery.status, load.status, words in str(load)) == ("ok", "warning", True)
    assert "would pause now, because game is running" in name.message


@pytest.mark.parametrize(
    ("file", "gives_way", "names", "words"),
    [("wsl", True, (), "Windows programs"), ("no namespace", True, (), "own container"),
     ("no namespace", False, ("game",), "own container")],
)  # fmt: skip
def test_the_node_and_the_doctor_name_programs_that_are_hidden(tmp_path, monkeypatch, file, gives_way, names, words):
    monkeypatch.setattr("atoll.node.runtime.checks.own_pc.READ_EVERY", 0.0)
    assert GivingWay(gives_way, names, has_gpu=False).blind_spot == ""
    (tmp_path / file).mkdir()
    watch, warnings = GivingWay(gives_way, names, has_gpu=False), []
    for _ in range(2):
        watch.report_problems(warnings.append)
    assert [words in warning for warning in warnings] == [True]
    findings = check_own_pc(NodeOptions("", give_way=gives_way, pause_for=names), has_gpu=False)
    assert [finding.status for finding in findings if words in finding.message] == ["warning"]


def test_a_probe_that_hangs_loses_its_reason_and_starts_no_further_thread():
    answer, calls = threading.Semaphore(1), []

    def read():
        calls.append(None)
        answer.acquire()
        return "a game"

    probe = Probe(Signal("games", read))
    probe.read_now()
    assert probe.reason == "a game"
    begun = probe._started_at + signals.READ_EVERY + 1
    for seconds in range(60):
        probe.poll(begun + seconds)
    assert (probe.reason, "not answered" in probe.problem) == ("", True)
    answer.release()
    probe.read_now()
    assert (probe.reason, probe.problem, len(calls)) == ("a game", "", 2)


def test_the_load_on_the_cpu_is_that_of_other_programs_together(monkeypatch, start):
    first, second = start("make"), start("browser")
    seconds, clock = {os.getpid(): 50.0, first: 900.0}, iter(range(2, 100, 2))
    monkeypatch.setattr(programs, "_cpu_seconds", seconds.copy)
    monkeypatch.setattr(programs, "time", SimpleNamespace(monotonic=clock.__next__))
    monkeypatch.setattr(programs.os, "cpu_count", lambda: 16)
    load = programs.CpuLoad()
    assert load.read() == ""
    seconds |= {os.getpid(): 80.0, first: 901.0}
    assert load.read() == ""
    seconds |= {first: 902.0, second: 0.8}
    assert load.read() == "make is using the CPU"


@pytest.mark.parametrize(
    ("program", "given", "is_found"),
    [
        ("atest-Blender", "atest-blender", True),
        ("atest-blender-helper", "atest-blender", False),
        ("atest-a very long name.exe", "ATEST-A very long name", True),
        ("Z:\\games\\atest-Cyberpunk2077.exe", "C:\\other\\atest-cyberpunk2077.exe", True),
    ],
)
def test_a_program_is_found_by_its_whole_name(start, program, given, is_found):
    start(program)
    assert programs.running(["atest-other", given]) == (f"{given} is running" if is_found else "")


@contextlib.contextmanager
def waiting(first_argument, program, monkeypatch):
    """Run a program without arguments, as a launcher does, until it has echoed a line and the block ends."""
    monkeypatch.setattr(programs, "_roots", set)  # It is a child of this process.
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen([first_argument], executable=program, **pipes) as process:
        process.stdin.write(b"\n")
        process.stdout.readline()
        yield process.pid


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux cuts names")
@pytest.mark.parametrize(
    ("name", "first_argument"),
    [
        ("atest-TideTablesSimulator", "games/atest-Tide Tables/atest-TideTablesSimulator"),
        ("atest-Tide Tables Simulator", "games/atest-Tide Tables Simulator"),
        ("atest-潮汐表のシミュレーター", "games/atest-Tide Tables/atest-潮汐表のシミュレーター"),
        ("atest-TideTablesSimulator.exe", "C:\\atest-Tide Tables\\atest-TideTablesSimulator.exe"),
        ("atest-TideTablesSimulator.exe", "C:\\atest-Tide Tables\\atest-TideTablesSimulator.exe /windowed"),
        ("atest-TideTablesSimulator.exe", "C:\\atest-Tide -Remastered-\\atest-TideTablesSimulator.exe -dx11"),
        ("atest-TideTablesSimulator", "games/atest-TideTablesSimulator --saves=/home/atest-Tide"),
    ],
)
def test_a_long_name_is_found_in_a_lone_argument_with_spaces(tmp_path, monkeypatch, name, first_argument):
    (tmp_path / name).symlink_to(shutil.which("cat"))
    with waiting(first_argument, tmp_path / name, monkeypatch) as pid:
        assert programs.running([name]) == f"{name} is running"
        assert programs.running(["atest-Tide"]) == ""
        assert programs.foreign_loads({pid: 1}) == {name: 1}


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux names a process after its script")
def test_a_script_with_a_long_name_is_found(tmp_path, monkeypatch):
    launcher = tmp_path / "Tide Tables" / "atest-start-tide-tables.sh"
    script(launcher, "read line; echo; read line")
    with waiting(launcher, launcher, monkeypatch):
        assert programs.running([launcher.name]) == f"{launcher.name} is running"


@pytest.mark.parametrize(("priority", "counts"), [(18, True), (19, False), ("idle", False)])
def test_a_program_at_the_lowest_priority_counts_on_the_gpu_but_not_on_the_cpu(monkeypatch, start, priority, counts):
    indexer = start("indexer")
    if priority != "idle":
        os.setpriority(os.PRIO_PROCESS, indexer, priority)
    elif sys.platform == "linux":
        os.sched_setscheduler(indexer, os.SCHED_IDLE, os.sched_param(0))
    else:
        pytest.skip("only Linux has SCHED_IDLE")
    monkeypatch.setattr(programs, "_cpu_seconds", iter([{indexer: 0.0}, {indexer: 1000.0}]).__next__)
    load = programs.CpuLoad()
    assert [load.read(), load.read()] == ["", "indexer is using the CPU" if counts else ""]
    FakeNvml(monkeypatch).cards[0].loads = [(indexer, 90)]
    assert GpuLoad().read() == "indexer is using the GPU"


@pytest.mark.parametrize("kind", ["USB", "USB_PD"])
def test_a_port_that_charges_a_phone_is_no_charger(tmp_path, kind):
    supply(tmp_path, "ucsi-source-psy-USBC000:001", type=kind, scope="System", online=1)
    supply(tmp_path, "BAT0", type="Battery", status="Not charging")
    assert not power.is_on_battery()  # The port powers the laptop.
    supply(tmp_path, "BAT0", status="Discharging")
    assert power.is_on_battery()
    supply(tmp_path, "AC", type="Mains", online=0)
    assert power.is_on_battery()


def test_windows_programs_are_found_from_wsl(tmp_path):
    (tmp_path / "wsl").mkdir()
    watch = GivingWay(False, ("Game", "原神"), has_gpu=True)
    tasklist = tmp_path / "System32" / "tasklist.exe"
    assert look(watch, 0) == ""
    assert "[interop]" in watch.probes[1].problem

    def list_tasks(name, filtered='INFO: No tasks are running which match the "criteria".'):
        row = r'"%s","4","Services","0","1,024 K"\r\n'
        script(tasklist, f"""[ "$4" = /fi ] && exec echo '{filtered}'\nprintf '{row}' System "$(printf '{name}')" """)

    list_tasks("GameBar.exe")
    assert (look(watch, 2), watch.probes[1].problem) == ("", "")
    list_tasks("GAME.EXE")
    assert look(watch, 4) == "Game is running in Windows"
    list_tasks(r"\324\255\311\361.exe", filtered='"????.exe","8"')
    assert windows.running(["Game", "原神"]) == "原神 is running in Windows"
    script(tasklist, "true")  # As in Wine 8
    with pytest.raises(SignalUnavailable, match="lists nothing"):
        windows.running(["game"])


def test_a_mouse_is_no_battery_and_a_laptop_on_its_battery_leaves_the_gpu_alone(tmp_path, monkeypatch):
    supply(tmp_path, "hidpp_battery_0", type="Battery", scope="Device", status="Discharging", online=1)
    assert not power.is_on_battery()
    supply(tmp_path, "BAT1", type="Battery", status="Discharging")
    supply(tmp_path, "ADP1", type="Mains", online=1)
    assert not power.is_on_battery()  # A weak charger
    nvml, watch = FakeNvml(monkeypatch), GivingWay(True, (), has_gpu=True)
    supply(tmp_path, "ADP1", online=0)
    assert look(watch, 0) == "the computer runs on its battery"
    nvml.nvmlDeviceGetCount_v2 = pynvml._nvmlGetFunctionPointer_cache["nvmlDeviceGetCount_v2"] = None
    look(watch, 2)
    assert [probe.problem for probe in watch.probes] == ["", ""]


def test_a_node_watches_the_device_that_it_trains_on():
    watch = GivingWay(True, (), has_gpu=True)
    watch.has_gpu = False
    assert [probe.signal.subject for probe in watch.probes] == [giving_way.BATTERY, giving_way.CPU_LOAD]


@pytest.mark.parametrize("name", ["", "a,,b", "game*", "/", "a\nb"])
def test_a_name_that_cannot_match_is_refused(capsys, name):
    assert run(["doctor", "--pause-for", name]) == 2
    assert "--pause-for needs a program's whole name" in capsys.readouterr().err


def test_a_name_in_the_variable_may_have_spaces(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("ATOLL_PAUSE_FOR", "League of Legends.exe, blender")
    address = f"atoll:{'0' * 64}@/ip4/127.0.0.1/tcp/9/p2p/{Ed25519Signer.from_seed(bytes(32)).peer_id}"
    assert run(["node", address, "--service", "systemd"]) == 0
    (unit,) = tmp_path.glob("systemd/user/*.service")
    assert '"--pause-for=League of Legends.exe, blender"' in unit.read_text()


def test_the_nodes_of_a_box_give_way_too(tmp_path):
    options = NodeOptions("", state=tmp_path, give_way=True, pause_for=("game",))
    assert load_options(dump_options(options)) == options
