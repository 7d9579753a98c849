"""Runs the commands of an organiser and of friends, each with a home folder of their own."""

import signal
import subprocess
import sys
from functools import partial

from bench.support.network import enter

from atoll.protocol.wire.private_link import split_link
from tests.support.hosting import free_port
from tests.support.slowness import scaled

from ..harness import LEAVE, Process
from .onlooker import printed

CPU = "--device", "cpu", "--threads", "1"


class Machines:
    """Runs commands for the organiser, or for somebody else, who has another home folder."""

    def __init__(self, here, folder):
        self.here = here
        self.folder = folder

    def start(self, name, *words, network=None):
        return Process(self.here, name, [*words, "--state", str(self.folder / name)], network=network)

    def host(self, name, *words, network=None):
        """Return a server and the link that it prints."""
        server = self.start(name, "host", *words, network=network)
        return server, printed(server, "atoll node")[2]

    def replace_link(self, server, **where):
        """Run the command of the hosting guide, which prints the new link."""
        words = "ticket", "new-link", f"@{server.state / 'address'}", "--key", str(server.state / "owner.key")
        return self.succeed(*words, **where)

    def command(self, *words, is_organiser=False, network=None):
        env = self.here.environment()
        if not is_organiser:
            env["XDG_STATE_HOME"] = str(self.folder / "elsewhere")
        entering = None if network is None else partial(enter, network)
        words = [sys.executable, "-m", "atoll", *words]
        return subprocess.run(words, capture_output=True, text=True, env=env, preexec_fn=entering, timeout=scaled(180))

    def succeed(self, *words, **where):
        done = self.command(*words, **where)
        assert done.returncode == 0, done.stdout + done.stderr
        return done

    def check_refused(self, entry, cause, **where):
        state = self.folder / "stranger"
        done = self.command("node", entry, "--state", str(state), *CPU, **where)
        assert (done.returncode, cause in done.stderr, "for the link" in done.stderr) == (4, True, True), done.stderr
        assert not list(state.rglob("*.toml"))
        assert not list(state.glob("data/*"))

    def check_no_secret(self, *links):
        """Only files that nobody else can read may hold a link, and no log."""
        secrets = [split_link(link)[1].encode() for link in links]
        for file in filter(lambda path: path.is_file(), self.folder.rglob("*")):
            if file.suffix != ".out" and any(secret in file.read_bytes() for secret in secrets):
                assert file.name in ("link", "link.ticket") or file.parent.name == "pages", file
                assert not file.stat().st_mode & 0o077, file


def local_ports():
    return "--public-name", "127.0.0.1", "--listen", f"127.0.0.1:{free_port()}", "--http", f"127.0.0.1:{free_port()}"


def stop(process):
    process.signal(signal.SIGTERM)
    assert process.ended(LEAVE) == 0
