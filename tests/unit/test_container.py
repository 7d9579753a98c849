"""Tests of the files in docker/: the entrypoint, the health check, the compose files and the Dockerfile."""

import fcntl
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from atoll.protocol.sync.files import files_beside

TREE = Path(__file__).resolve().parents[2]
DOCKER = TREE / "docker"
GREETING = b"\x13/multistream/1.0.0\n"

pytestmark = pytest.mark.skipif(not DOCKER.exists(), reason="needs the whole source tree, not a wheel")


def entrypoint(tmp_path: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run the entrypoint with a fake `atoll` that prints its arguments and writes a manifest on request."""
    programs = tmp_path / "bin"
    programs.mkdir(exist_ok=True)
    fake = programs / "atoll"
    fake.write_text(
        "#!/bin/sh\n"
        'echo "atoll $*" >>"$0.calls"\n'
        'echo "atoll $* address=${ATOLL_ADDRESS:-} manifest=${ATOLL_MANIFEST:-}"\n'
        'if [ "$1 ${2:-}" = "manifest new" ]; then for last; do :; done; echo made >"$last"; fi\n'
    )
    fake.chmod(0o755)
    environment = {"PATH": f"{programs}:{os.environ['PATH']}", "ATOLL_STATE": str(tmp_path), **variables}
    return subprocess.run(
        [str(DOCKER / "entrypoint.sh"), *arguments], env=environment, capture_output=True, text=True, timeout=30
    )


def test_a_node_takes_the_address_it_is_given(tmp_path: Path) -> None:
    done = entrypoint(tmp_path, "node", "--log", "json", ATOLL_ADDRESS="/dns4/a/tcp/1/p2p/x")
    assert done.returncode == 0
    assert done.stdout == "atoll node --log json address=/dns4/a/tcp/1/p2p/x manifest=\n"


def test_a_url_wins_over_the_address_file_of_compose(tmp_path: Path) -> None:
    url = "http://127.0.0.1:8080"
    done = entrypoint(tmp_path, "node", ATOLL_ADDRESS=url, ATOLL_ADDRESS_FILE="none", ATOLL_ADDRESS_WAIT="0")
    assert done.stdout == f"atoll node address={url} manifest=\n"


def test_node_is_the_default(tmp_path: Path) -> None:
    assert entrypoint(tmp_path, ATOLL_ADDRESS="x").stdout.startswith("atoll node address=x")


def test_a_node_takes_the_address_from_the_file(tmp_path: Path) -> None:
    file = tmp_path / "address"
    file.write_text("/dns4/bootstrap/tcp/31330/p2p/x\n")
    done = entrypoint(tmp_path, "node", ATOLL_ADDRESS_FILE=str(file))
    assert done.stdout == f"atoll node address=@{file} manifest=\n"


def test_a_node_does_not_wait_for_ever(tmp_path: Path) -> None:
    done = entrypoint(tmp_path, "node", ATOLL_ADDRESS_FILE=str(tmp_path / "none"), ATOLL_ADDRESS_WAIT="0")
    assert done.returncode == 4
    assert "is the bootstrap peer up?" in done.stderr


def test_a_bootstrap_peer_makes_its_manifest_once(tmp_path: Path) -> None:
    first = entrypoint(tmp_path, "bootstrap")
    assert first.returncode == 0, first.stderr
    assert first.stdout == f"atoll bootstrap address= manifest={tmp_path / 'manifest.toml'}\n"
    calls = (tmp_path / "bin" / "atoll.calls").read_text().splitlines()
    assert [call.split()[1:3] for call in calls[:2]] == [["manifest", "new"], ["manifest", "sign"]]
    assert (tmp_path / "manifest.toml").read_text() == "made\n"
    (tmp_path / "manifest.toml").write_text("kept")
    second = entrypoint(tmp_path, "bootstrap", "--json")
    assert second.stdout == f"atoll bootstrap --json address= manifest={tmp_path / 'manifest.toml'}\n"
    assert (tmp_path / "manifest.toml").read_text() == "kept"


@pytest.mark.parametrize(
    ("published", "admit"),
    [
        ("127.0.0.1 127.0.0.1:8080", "open"),
        ("0.0.0.0 127.0.0.1:8080", "link"),
        ("127.0.0.1 0.0.0.0:80", "link"),
        ("", "link"),
    ],
)
def test_the_demo_is_open_only_on_loopback(tmp_path: Path, published: str, admit: str) -> None:
    assert entrypoint(tmp_path, "bootstrap", ATOLL_PUBLISHED_AT=published).returncode == 0
    made = (tmp_path / "bin" / "atoll.calls").read_text().splitlines()[0].split()
    assert made[made.index("--admit") + 1] == admit
    assert files_beside(Path(made[-1])) == files_beside(tmp_path / "manifest.toml"), "the link must stay beside it"


def test_an_open_demo_is_published_only_on_request(tmp_path: Path) -> None:
    (tmp_path / "manifest.toml").write_text('[access]\nadmit = "open"\n')
    published = {"ATOLL_PUBLISHED_AT": "0.0.0.0 127.0.0.1:8080", "ATOLL_ADDRESS_FILE": "address"}
    refused = entrypoint(tmp_path, "bootstrap", **published)
    assert (refused.returncode, "ATOLL_ADMIT=open" in refused.stderr) == (2, True)
    served = entrypoint(tmp_path, "bootstrap", ATOLL_ADMIT="open", **published)
    assert (served.returncode, served.stdout) == (0, ""), "the address stays out of the log"


def test_a_bootstrap_peer_takes_the_manifest_it_is_given(tmp_path: Path) -> None:
    done = entrypoint(tmp_path, "bootstrap", ATOLL_MANIFEST="/run.toml")
    assert done.stdout == "atoll bootstrap address= manifest=/run.toml\n"


def test_an_observer_takes_the_address_from_the_file(tmp_path: Path) -> None:
    (tmp_path / "address").write_text("x")
    done = entrypoint(tmp_path, "observe", ATOLL_ADDRESS_FILE=str(tmp_path / "address"))
    assert done.stdout.startswith(f"atoll observe address=@{tmp_path}/address")


@pytest.mark.skipif(shutil.which("flock") is None, reason="needs flock")
def test_replicas_take_the_first_free_state_folder(tmp_path: Path) -> None:
    def checked_folder(**variables: str) -> str:
        variables |= {"ATOLL_NODES_FOLDER": str(tmp_path / "nodes"), "ATOLL_ADDRESS": "x", "TMPDIR": str(tmp_path)}
        assert entrypoint(tmp_path, "node", **variables).returncode == 0
        return Path(entrypoint(tmp_path, "health", **variables).stdout.split()[3]).name

    assert checked_folder() == "node-1"
    with (tmp_path / "nodes" / "node-1.claim").open() as claim:
        fcntl.flock(claim, fcntl.LOCK_EX)
        assert checked_folder() == "node-2"
    assert checked_folder() == "node-1"
    assert checked_folder(ATOLL_FIRST_NODE="4") == "node-4"
    assert entrypoint(tmp_path, "health").stdout.startswith(f"atoll status --state {tmp_path} --max-age 300 ")


def test_other_commands_are_those_of_atoll(tmp_path: Path) -> None:
    assert entrypoint(tmp_path, "status", "--json").stdout.startswith("atoll status --json")
    assert entrypoint(tmp_path, "echo", "hello").stdout == "hello\n"
    assert entrypoint(tmp_path, "/bin/sh", "-c", "echo hello").stdout == "hello\n"


@pytest.mark.parametrize("command", ["export", "eval"])
def test_a_builtin_of_the_shell_hides_no_command(tmp_path: Path, command: str) -> None:
    assert entrypoint(tmp_path, command, "/state").stdout.startswith(f"atoll {command} /state ")


@contextmanager
def listener(answer: bytes) -> Iterator[int]:
    """Yield the port of a server on 127.0.0.1 that sends ``answer`` to one connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(10)

        def serve() -> None:
            connection, _ = server.accept()
            with connection:
                connection.recv(64)
                connection.sendall(answer)

        thread = threading.Thread(target=serve)
        thread.start()
        yield server.getsockname()[1]
        thread.join(10)


def probe(port: int, *more: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(DOCKER / "probe.py"), "127.0.0.1", str(port), *more]
    return subprocess.run(command, capture_output=True, text=True, timeout=30)


def test_probe_knows_a_libp2p_peer(tmp_path: Path) -> None:
    written, fresh = tmp_path / "address", tmp_path / "events.jsonl"
    written.write_text("address")
    fresh.write_text("{}")
    with listener(GREETING) as port:
        done = probe(port, "--written", str(written), "--fresh", str(fresh))
    assert done.returncode == 0, done.stderr
    os.utime(fresh, (0, 0))
    written.write_text("")
    with listener(GREETING) as port:
        done = probe(port, "--written", str(written), "--fresh", str(fresh))
    assert done.returncode == 1
    assert "is empty" in done.stderr
    assert "was last written" in done.stderr


@pytest.mark.parametrize("answer", [b"", b"HTTP/1.1 400 Bad Request\r\n"])
def test_probe_needs_more_than_an_open_port(answer: bytes) -> None:
    with listener(answer) as port:
        done = probe(port)
    assert done.returncode == 1
    assert "is not a libp2p peer" in done.stderr


def test_probe_sees_a_closed_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    done = probe(port)
    assert done.returncode == 1
    assert "does not answer" in done.stderr


def services(profiles: list[str] | None = None) -> dict[str, Any]:
    composed = yaml.safe_load((DOCKER / "compose.yaml").read_text(encoding="utf-8"))
    return {name: service for name, service in composed["services"].items() if service.get("profiles") == profiles}


def mounts(service: dict[str, Any]) -> dict[str, str]:
    """Return the mount point of each named volume that a service may write to."""
    parts = [volume.split(":") for volume in service["volumes"] if isinstance(volume, str)]
    return dict(part for part in parts if len(part) == 2)


def test_no_two_nodes_share_a_state_folder() -> None:
    found = services()
    for name in ("node-1", "node-2", "node-3"):
        assert [user for user, service in found.items() if name in mounts(service)] == [name]
        assert mounts(found[name])[name] == "/state"
        assert found[name]["environment"]["ATOLL_NAME"] == name
        assert name in found["node"]["depends_on"]
    scaled = found["node"]["environment"]
    assert (scaled["ATOLL_NODES_FOLDER"], scaled["ATOLL_FIRST_NODE"]) == (mounts(found["node"])["nodes"], "4")


def test_each_node_knows_the_service_from_whose_volume_its_model_is_copied() -> None:
    for name in ("node", "node-1", "node-2", "node-3"):
        service = services()[name]
        assert service["environment"]["ATOLL_COMPOSE_SERVICE"] == name
        assert "COMPOSE_PROJECT_NAME" in service["environment"]["ATOLL_COMPOSE_PROJECT"]
        assert "/state" in mounts(service).values()
    assert re.findall(r"^WORKDIR (.+)", (DOCKER / "Dockerfile").read_text(encoding="utf-8"), re.M)[-1] == "/state"


def test_all_nodes_use_the_same_folders_of_the_cache_volume() -> None:
    text, found = (DOCKER / "Dockerfile").read_text(encoding="utf-8"), services()
    for variable in ("HOME", "HF_HOME", "ATOLL_CACHE", "TORCHINDUCTOR_CACHE_DIR"):
        (default,) = re.findall(rf"\b{variable}=(\S+)", text)
        nodes = [service for name, service in found.items() if name.startswith("node")]
        folders = {
            Path(node["environment"].get(variable, default)).relative_to(mounts(node)["cache"]) for node in nodes
        }
        assert len(folders) == 1


def test_the_image_gives_its_user_every_mount_point() -> None:
    (owned,) = re.findall(r"install -d -o atoll (.+)", (DOCKER / "Dockerfile").read_text(encoding="utf-8"))
    assert {folder for service in services().values() for folder in mounts(service).values()} <= set(owned.split())


def test_compose_has_a_bootstrap_peer_an_observer_three_nodes_and_more_on_request() -> None:
    found = services()
    assert sorted(found) == ["bootstrap", "node", "node-1", "node-2", "node-3", "observer"]
    assert found["node"]["deploy"]["replicas"] == 0
    assert not {"ports", "container_name"} & set(found["node"])
    for name, service in found.items():
        assert "shm_size" not in service
        assert service["init"] is True
        assert service["read_only"] is True
        if name != "bootstrap":
            assert service["depends_on"]["bootstrap"]["condition"] == "service_healthy"
    assert "/dns4/bootstrap/tcp/31330" in found["bootstrap"]["environment"]["ATOLL_ANNOUNCE"]


def test_compose_restarts_everything_but_finished_nodes() -> None:
    """A node exits with code 0 when its run is over, so `unless-stopped` would restart it for ever."""
    restarts = {name: service["restart"] for name, service in services().items()}
    assert restarts.pop("bootstrap") == "unless-stopped"
    assert set(restarts.values()) == {"on-failure"}


@pytest.mark.parametrize("text", ["", "/home/me/my text.txt"])
def test_compose_gives_the_nodes_a_text_under_its_own_name(text: str) -> None:
    """A manifest pins the name of a single file, so the mount must keep that name."""

    def filled(value: str) -> str:
        """Substitute the variables with a shell, whose syntax compose shares."""
        command = ["sh", "-c", f'printf %s "{value}"']
        return subprocess.run(command, env={"ATOLL_TEXT": text}, capture_output=True, text=True, check=True).stdout

    for name, service in services().items():
        binds = [volume for volume in service["volumes"] if isinstance(volume, dict)]
        if name == "bootstrap":
            assert "ATOLL_DATA" not in service["environment"]
            continue
        (mount,) = binds
        assert (mount["type"], mount["read_only"], mount["bind"]["create_host_path"]) == ("bind", True, False)
        assert filled(mount["source"]) == (text or "/dev/null")
        data = filled(service["environment"]["ATOLL_DATA"])
        assert data == (filled(mount["target"]) if text else "")
        assert Path(data).name == Path(text).name


def test_compose_builds_the_image_once_and_never_pulls_it() -> None:
    found = services()
    assert [name for name, service in found.items() if "build" in service] == ["bootstrap"]
    assert len({service["image"] for service in found.values()}) == 1
    assert {service["pull_policy"] for service in found.values() if "build" not in service} == {"never"}


@pytest.mark.parametrize("file", ["compose.yaml", "compose.cuda.yaml"])
def test_every_compose_variable_has_a_default(file: str) -> None:
    """Compose warns about an unset variable without a default, even in a branch that it does not use."""
    content = str(yaml.safe_load((DOCKER / file).read_text(encoding="utf-8")))
    assert re.findall(r"\$(?!\{\w+:[-+])\{?\w+", content) == []


def test_downloads_are_cached_in_the_volume() -> None:
    text = (DOCKER / "Dockerfile").read_text(encoding="utf-8")
    (volume,) = re.findall(r'^VOLUME \["(.+)"\]$', text, re.MULTILINE)
    for variable in ("HF_HOME", "ATOLL_CACHE"):
        (folder,) = re.findall(rf"\b{variable}=(\S+)", text)
        assert Path(folder).is_relative_to(volume)


@pytest.mark.parametrize("has_triton", [False, True])
def test_an_image_for_gpus_can_compile(has_triton: bool, tmp_path: Path) -> None:
    text = (DOCKER / "Dockerfile").read_text(encoding="utf-8").replace("\\\n", "")
    (line,) = re.findall(r"^RUN (.*apt-get.*)$", text, re.MULTILINE)
    assert text.index(line) > text.index('"torch==')
    if has_triton:
        (tmp_path / "triton.py").touch()
    script = line.replace("apt-get", "echo").replace("rm -rf", "echo").replace("python3", f"'{sys.executable}' -S")
    done = subprocess.run(["/bin/sh", "-c", script], cwd=tmp_path, env={}, capture_output=True, text=True, check=True)
    assert ("g++" in done.stdout.split()) is has_triton
    assert "TORCHINDUCTOR_CACHE_DIR=/state/" in text  # Compose's /tmp is small and cannot hold libraries.


@pytest.mark.parametrize("is_writable", [True, False])
def test_torch_gets_only_a_folder_for_kernels_that_it_can_create(is_writable: bool, tmp_path: Path) -> None:
    if not is_writable:
        (tmp_path / "cache").touch()  # Permissions would not stop root.
    folder = tmp_path / "cache" / "inductor"
    done = entrypoint(tmp_path, "env", TORCHINDUCTOR_CACHE_DIR=str(folder))
    assert (done.returncode, done.stderr) == (0, "")
    assert (f"TORCHINDUCTOR_CACHE_DIR={folder}" in done.stdout.splitlines()) is is_writable


def test_compose_gives_gpus_to_the_nodes_and_to_nothing_else() -> None:
    more = yaml.safe_load((DOCKER / "compose.cuda.yaml").read_text(encoding="utf-8"))["services"]
    assert sorted(more) == ["node", "node-1", "node-2", "node-3"]
    for service in more.values():
        (device,) = service["deploy"]["resources"]["reservations"]["devices"]
        assert (device["driver"], device["capabilities"]) == ("nvidia", ["gpu"])


def test_compose_publishes_to_this_machine_only_by_default() -> None:
    assert services()["bootstrap"]["ports"] == [
        "${ATOLL_PUBLISH:-127.0.0.1}:31330:31330",
        "${ATOLL_HTTP_PUBLISH:-127.0.0.1:8080}:8080",
    ]
    monitoring = services(["monitoring"])
    assert sorted(monitoring) == ["grafana", "prometheus"]
    for service in monitoring.values():
        assert all(port.startswith("127.0.0.1:") for port in service["ports"])
        assert all((DOCKER / volume.split(":")[0]).is_file() for volume in service["volumes"] if volume[0] == ".")


def test_dockerfile_copies_only_what_the_build_context_has() -> None:
    allowed = {
        line[1:] for line in (TREE / ".dockerignore").read_text(encoding="utf-8").splitlines() if line.startswith("!")
    }
    copied: set[str] = set()
    for line in (DOCKER / "Dockerfile").read_text(encoding="utf-8").splitlines():
        if re.match(r"COPY (?!--from)", line):
            copied |= set(line.split()[1:-1])
    assert copied == allowed
    for name in copied:
        assert (TREE / name).exists(), f"the Dockerfile copies {name}, which is not there"


def test_the_image_runs_as_an_ordinary_user_and_checks_its_health() -> None:
    text = (DOCKER / "Dockerfile").read_text(encoding="utf-8")
    user = re.findall(r"^USER (\S+)", text, re.MULTILINE)
    assert user
    assert not user[-1].startswith("0")
    assert '["atoll-entrypoint", "health"]' in text[text.index("HEALTHCHECK") :]
    for argument in ("PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "PIP_FIND_LINKS", "TORCH_INDEX_URL", "CUDA"):
        assert set(re.findall(rf"^ARG {argument}=(.*)$", text, re.MULTILINE)) == {'""'}
