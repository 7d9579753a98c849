"""Writes the files with which systemd, launchd or Docker Compose resumes a server or a node, for ``--service``."""

import getpass
import glob
import json
import os
import re
import shlex
import sys
import zlib
from collections.abc import Iterable, Mapping
from importlib import metadata
from pathlib import Path

import atoll
from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.child_process import command
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.filesystem import set_aside
from atoll.protocol.base.proxy_login import proxies
from atoll.protocol.base.state_folder import folder_error

from ..folder import HostFolder
from ..time_zone import ZONE_FILE, local_zone
from .launchd import write_agent
from .service_files import Service, checksum_file, copy_sources, write_editable
from .service_login import login_for_container, login_for_unit

CERTIFICATES = ("SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE")
"""The variables that name the authorities of a proxy or a mirror."""
NO_PROXY = ("NO_PROXY", "no_proxy")
HUB_SETTINGS = (
    "HF_ENDPOINT", "HF_HUB_DISABLE_XET", "HF_XET_HIGH_PERFORMANCE", "HF_HUB_DOWNLOAD_TIMEOUT", "HF_HUB_ETAG_TIMEOUT",
    "HF_HUB_DISABLE_IMPLICIT_TOKEN", "HF_HUB_DISABLE_TELEMETRY",
)  # fmt: skip
NETWORK_VARIABLES = (*HUB_SETTINGS, *NO_PROXY, *CERTIFICATES)
TOKENS = ("WANDB_API_KEY",)
"""What a private file gets besides the Hub's token and the proxies, whose URLs may hold a password."""
VARIABLES = (
    "PATH", "PYTHONPATH", "ATOLL_CACHE", "ATOLL_DEBUG", "XDG_CACHE_HOME", "XDG_STATE_HOME", "TZ",
    "HF_HOME", "HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "HF_XET_CACHE", "HF_HUB_OFFLINE", "HF_TOKEN_PATH",
    *NETWORK_VARIABLES,
)  # fmt: skip
"""What a unit keeps of the present environment. It is readable by everybody, so it gets no tokens. A server's unit
runs a command as root, so it must not get the library path either."""
GPU_VARIABLES = re.compile(
    r"(CUDA|CUBLAS|CUDNN|NVIDIA|HIP|HSA|ROCM|ROCR|MIOPEN|NCCL|RCCL|GLOO|PYTORCH|TORCH|TORCHINDUCTOR|TRITON|BNB)_\w+"
    r"|GPU_DEVICE_ORDINAL|LD_LIBRARY_PATH"
)
"""The further variables that a node's unit keeps. They choose and number the cards, and configure their libraries."""
SECRET = re.compile("TOKEN|KEY|SECRET|PASSWORD")
NODE_FINAL_CODES = (2, 3, 8)
"""The exit codes after which a node is not restarted, because it needs a person: usage, manifest, removal, version."""
SERVER_FINAL_CODES = (2, 3, 5, 8)
"""The same for a server, which cannot mend its data either."""

LOAD_DRIVER = "command -v nvidia-smi || exit 0; nvidia-smi -L; nvidia-modprobe -u -c 0 || modprobe nvidia-uvm"
"""The shell command that loads NVIDIA's modules and creates their device files, on a machine that has the driver."""
ROOT_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
"""Where root looks for those programs. A user can write to the folders in their own PATH, which may lack modprobe."""
INSTALL = "sudo install -CDv --backup=numbered"
"""Copies a file to /etc. One that differs may have been edited there, so it is kept, and its new name is printed."""

UNIT = """\
# Written by `atoll host --service systemd`. The server's options are in host.json in its state folder.
[Unit]
Description=atoll server of run {run}
Wants=network-online.target
After=network-online.target
RequiresMountsFor={folder}
StartLimitIntervalSec=0

[Service]
Type=exec
User={user}
Environment={environment}
# Proxies and tokens. Only root may be able to change this file, because ExecStartPre runs as root.
EnvironmentFile={private}
WorkingDirectory={directory}
# NoNewPrivileges keeps CUDA from loading its module for the observer, so this does it as root.
ExecStartPre=-+/usr/bin/env -i PATH={root_path} /bin/sh -c '{load_driver}'
ExecStart={start}
Restart=always
RestartSec=10
# These errors need a person: usage, manifest, data and protocol version.
RestartPreventExitStatus={final_codes}
# The server stops its own children, and restarts an observer that ran out of memory.
KillMode=mixed
OOMPolicy=continue
TimeoutStopSec=30
LimitNOFILE=65536
NoNewPrivileges=yes
ProtectSystem=full
ReadWritePaths={writable}
ProtectControlGroups=yes
ProtectKernelTunables=yes
RestrictSUIDSGID=yes

[Install]
WantedBy=multi-user.target
"""

USER_UNIT = """\
[Unit]
Description=atoll node of run {run}
StartLimitIntervalSec=0
[Service]
Environment={environment}
EnvironmentFile={private}
WorkingDirectory={directory}
ExecStart={start}
Restart=on-failure
RestartSec=30
RestartPreventExitStatus={final_codes}
KillMode=mixed
OOMPolicy=continue
[Install]
WantedBy=default.target
"""

SIGNATURE = "# Written by `atoll host --service compose`"
"""How the Dockerfile begins."""
COMPOSE = """\
# Written by `atoll host --service compose`. The server's options are in host.json in this folder.
name: {name}
services:
  host:
    # That file has the proxies and tokens, and only its owner can read it.
    extends: {{file: private.yaml, service: host}}
    build: {build}
    command: [host, --state, {folder}]
    user: "{uid}:{gid}"
    # The relay must see the volunteers' own addresses, to connect them directly where their routers allow it.
    network_mode: host
    restart: unless-stopped
    init: true
    stop_grace_period: 30s
    read_only: true
    tmpfs: ["/tmp:mode=1777"]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    logging:
      driver: local
    environment:
      HOME: {home}
      USER: {user}
{environment}\
    volumes:
{volumes}
"""
VOLUME = "      - {{type: bind, source: {path}, target: {path}, read_only: {is_read_only}}}"

DOCKERFILE = """\
# Written by `atoll host --service compose`: the installed atoll, with the installed versions of its dependencies.
FROM python:{python}-slim
COPY requirements.txt /opt/
RUN python3 -m pip install --no-cache-dir -r /opt/requirements.txt
COPY atoll /opt/src/atoll
RUN python3 -m compileall -q /opt/src && chmod -R a+rX /opt/src
ENV PYTHONPATH=/opt/src PYTHONUNBUFFERED=1
ENTRYPOINT ["python3", "-P", "-m", "atoll"]
"""


def _quoted(text: object) -> str:
    return json.dumps(str(text), ensure_ascii=False).replace("%", "%%")


def _public(variables: Iterable[str]) -> dict[str, str]:
    """Return those of these variables that are set, and that anybody may read."""
    secrets = _secrets(())
    return {key: os.environ[key] for key in variables if key in os.environ and key not in secrets}


def _secrets(variables: Iterable[str]) -> dict[str, str]:
    """Return those of these variables that are set, the proxies, and a mirror whose URL has a password."""
    secrets = proxies() | {key: os.environ[key] for key in variables if os.environ.get(key)}
    if "@" in os.environ.get("HF_ENDPOINT", ""):
        secrets["HF_ENDPOINT"] = os.environ["HF_ENDPOINT"]
    return secrets


def _environment_file(variables: Mapping[str, str]) -> str:
    """Return the text of an ``EnvironmentFile``, in which systemd reads double quotes as a shell does."""
    escaped = {key: re.sub(r'[\\"$`]', r"\\\g<0>", value) for key, value in sorted(variables.items())}
    return "".join(f'{key}="{value}"\n' for key, value in escaped.items())


def _unit(
    template: str,
    run_id: str,
    words: list[str],
    variables: Mapping[str, str],
    private: Path,
    final_codes: Iterable[int],
    **more: str,
) -> str:
    """Fill in a unit that runs ``atoll`` with ``words``. systemd would expand a single ``$`` or ``%``."""
    directory = os.getcwd()
    if not directory.isprintable():
        directory = "/"
    start = command("atoll", *(word.replace("$", "$$") for word in words))
    return template.format(
        run=run_id[:12],
        environment=" ".join(_quoted(f"{key}={value}") for key, value in variables.items()),
        private=glob.escape(str(private)).replace("%", "%%"),
        directory="-" + directory.replace("%", "%%"),  # With the dash, the unit also starts if the folder is gone.
        start=" ".join(map(_quoted, start)),
        final_codes=" ".join(map(str, final_codes)),
        **more,
    )


def _node_name(run_id: str, state: Path | None) -> str:
    """Return the name of a node's service. Each ``state`` has its own, so a machine can run several nodes of a run."""
    name = f"atoll-node-{run_id[:12]}"
    return f"{name}-{zlib.crc32(bytes(state.resolve())):08x}" if state else name


def _node_variables() -> dict[str, str]:
    for_gpus = [key for key in sorted(os.environ) if GPU_VARIABLES.fullmatch(key) and not SECRET.search(key)]
    return _public((*VARIABLES, *for_gpus))


def _private_variables() -> dict[str, str]:
    """Return what an agent gets besides the public variables."""
    login = login_for_unit()
    return login.variables | _secrets(TOKENS) | login.secrets


def write_node_agent(run_id: str, words: list[str], state: Path | None = None) -> Service:
    """Write a launchd agent that runs ``atoll node`` with these arguments."""
    variables = _node_variables() | _private_variables()
    return write_agent(_node_name(run_id, state), command("atoll", "node", *words), variables, (0, *NODE_FINAL_CODES))


def write_server_agent(folder: HostFolder, run_id: str) -> Service:
    """Write a launchd agent that runs the server in ``folder``."""
    start = command("atoll", "host", "--state", folder.path)
    return write_agent(f"atoll-{run_id[:12]}", start, _public(VARIABLES) | _private_variables(), SERVER_FINAL_CODES)


def write_user_unit(run_id: str, words: list[str], state: Path | None = None, *, has_hours: bool = False) -> Service:
    """Write a user unit that runs ``atoll node`` with these arguments. It is private, as they may hold a ticket.

    With ``has_hours``, the unit keeps the present time zone, because systemd may give it another one.
    """
    name = _node_name(run_id, state)
    file = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config", "systemd", "user", f"{name}.service")
    login = login_for_unit()
    variables = _node_variables() | login.variables
    if has_hours and "TZ" not in variables:
        variables["TZ"] = local_zone() or f":{ZONE_FILE}"
    secrets = _environment_file(_secrets(TOKENS) | login.secrets)
    private = file.absolute().with_suffix(".env")
    write_editable(private, secrets, is_private=True)
    text = _unit(USER_UNIT, run_id, ["node", *words], variables, private, NODE_FINAL_CODES)
    is_written = write_editable(file, text, is_private=True)
    # `enable` reloads the unit, but its `--now` would leave a running node with its old options.
    start = f"systemctl --user enable {name} && systemctl --user restart {name}"
    start += " && loginctl enable-linger $USER"  # A shell in WSL2 has no session from which logind could tell the user.
    return Service(file, start, f"journalctl --user -f -u {name}", is_written)


def write_unit(folder: HostFolder, run_id: str) -> Service:
    """Write a systemd unit that runs this installation of atoll as this user, in the current directory."""
    name = f"atoll-{run_id[:12]}"
    words = ["host", "--state", str(folder.path)]
    login = login_for_unit()
    writable = [str(folder.path)]
    if login.file is not None:  # A renewal writes there. With the dash, the folder need not exist.
        writable.append(f"-{login.file.parent}")
    secrets = _environment_file(_secrets(TOKENS) | login.secrets)
    private = folder.path / f"{name}.env"
    write_editable(private, secrets, is_private=True)
    installed = Path("/etc/atoll", private.name)
    text = _unit(
        UNIT,
        run_id,
        words,
        _public(VARIABLES) | login.variables,
        installed,
        SERVER_FINAL_CODES,
        writable=" ".join(map(_quoted, writable)),
        folder=_quoted(folder.path),
        user=getpass.getuser(),
        load_driver=LOAD_DRIVER,
        root_path=ROOT_PATH,
    )
    file = folder.path / f"{name}.service"
    is_written = write_editable(file, text)
    start = (
        f"{INSTALL} -m 600 {shlex.quote(str(private))} {installed} && "
        f"{INSTALL} -m 644 {shlex.quote(str(file))} /etc/systemd/system/{file.name} && "
        f"sudo systemctl enable --now {name}"
    )
    return Service(file, start, f"sudo journalctl -f -u {name}", is_written)


def write_compose(
    folder: HostFolder, run_id: str, mounts: Mapping[Path, bool], *, needs_login: bool = False
) -> Service:
    """Write a Compose file and its build context. ``mounts`` says for each further path whether it is written to.

    With ``needs_login``, the container gets the user's login to the Hub even without ``HF_TOKEN``.
    """

    def quoted(text: object) -> str:
        return json.dumps(str(text), ensure_ascii=False).replace("$", "$$")

    def entries(variables: Mapping[str, str]) -> str:
        return "".join(f"      {key}: {quoted(value)}\n" for key, value in variables.items())

    public = _public((*NETWORK_VARIABLES, "ATOLL_DEBUG"))
    for key in public.keys() & CERTIFICATES:  # The container sees neither the working directory nor links.
        paths = [Path(os.path.realpath(path)) for path in public[key].split(os.pathsep) if path]
        public[key] = os.pathsep.join(map(str, paths))
        mounts = {**{path: False for path in paths if os.path.exists(path)}, **mounts}
    login = login_for_container(is_needed=needs_login)
    public |= login.variables
    if login.file is not None:
        mounts = {**mounts, login.file.parent: True}
        print_warning(
            f"the container can read and write {login.file.parent}, to renew your login to the Hub; "
            "to avoid that, set HF_TOKEN to a token that does not expire"
        )
    secrets = entries(_secrets(TOKENS) | login.secrets) or "      {}\n"
    write_editable(folder.path / "private.yaml", f"services:\n  host:\n    environment:\n{secrets}", is_private=True)
    build = "image"
    if proxies():  # pip needs them too. Compose takes their values from the shell, and keeps them out of the image.
        build = json.dumps({"context": "image", "network": "host", "args": [*sorted(proxies()), *_public(NO_PROXY)]})
    outside = {path: is_writable for path, is_writable in mounts.items() if not path.is_relative_to(folder.path)}
    volumes = [
        VOLUME.format(path=quoted(path), is_read_only=json.dumps(not is_writable))
        for path, is_writable in {folder.path: True, **outside}.items()
    ]
    _write_image(folder.path / "image")
    text = COMPOSE.format(
        name=f"atoll-{run_id[:12]}",
        folder=quoted(folder.path),
        uid=os.getuid(),
        gid=os.getgid(),
        home=quoted(folder.path / "home"),
        user=quoted(getpass.getuser()),
        volumes="\n".join(volumes),
        build=build,
        environment=entries(public),
    )
    file = folder.path / "compose.yaml"
    is_written = write_editable(file, text)
    compose = f"docker compose -f {shlex.quote(str(file))}"
    return Service(file, f"{compose} up -d --build", f"{compose} logs -f", is_written)


def _write_image(image: Path) -> None:
    """Write the build context. A folder of that name that is not from atoll is renamed."""
    dockerfile = image / "Dockerfile"
    sources = image / "atoll"
    try:
        has_signature = dockerfile.is_file() and SIGNATURE in dockerfile.read_text("utf-8", "replace")
        if os.path.lexists(image) and not (has_signature or checksum_file(sources).exists()):
            print_warning(set_aside(image))
    except OSError as error:
        raise folder_error(image.parent, error) from None
    write_editable(dockerfile, DOCKERFILE.format(python=f"{sys.version_info.major}.{sys.version_info.minor}"))
    write_editable(image / "requirements.txt", _requirements())
    copy_sources(Path(atoll.__file__).parent, sources)


def _requirements() -> str:
    """Return atoll's dependencies at their installed versions, without a local suffix such as ``+cpu``."""
    try:
        declared = metadata.requires("atoll") or []
    except metadata.PackageNotFoundError:
        raise ResourceError("--service compose needs an installed atoll; install it with uv or pip") from None
    lines = []
    for text in declared:
        is_direct = "extra ==" not in text
        if not (is_direct or 'extra == "tested"' in text):  # That extra names the indirect dependencies too.
            continue
        name = re.split(r"[^\w.-]", text)[0]
        try:
            lines.append(f"{name}=={metadata.version(name).partition('+')[0]}")
        except metadata.PackageNotFoundError:  # It is needed only on another platform.
            if is_direct:
                lines.append(text)
    return "".join(f"{line}\n" for line in dict.fromkeys(lines))
