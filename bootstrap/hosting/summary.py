"""What ``atoll host`` tells the organiser: the page, the volunteers' commands, and what is left to do."""

import getpass
import os
import shlex
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from atoll.node.models.data_config import DataConfig
from atoll.organiser.planning.server import ServerPlan
from atoll.protocol.base.units import human_bytes, several
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.status.options import EVERYWHERE, parse_endpoint
from atoll.protocol.status.recruiting import (
    archive_install_command,
    describe_model,
    has_own_loop,
    install_command,
    join_command,
)
from atoll.protocol.sync.file_list import split_paths
from atoll.protocol.watch.about import Recruiting
from atoll.protocol.watch.page_texts import PageTexts
from atoll.protocol.wire.address import Multiaddr, RunAddress, peer_of
from atoll.protocol.wire.private_link import with_secret

from .auditing import AuditStatus
from .folder import DELEGATION_DAYS, HostFolder
from .notifying import stored_values
from .options import ServerOptions
from .services.service_manager import service_manager
from .tuning.auto_tuning import TuningStatus
from .tunnel import tunnel_url

_ALL_INTERFACES = ("0.0.0.0", "::", EVERYWHERE)
ONLY_HERE = "Only this machine can join; others need another --public-name."
MOVE_KEY = "Move the owner's key off this server (docs/host.md)."


@dataclass(frozen=True)
class Summary:
    """A server's facts. ``options`` are those of ``atoll host``, and ``no_observer`` is why it runs none."""

    folder: HostFolder
    manifest: Manifest
    public: Multiaddr
    key: Path | None
    options: ServerOptions
    no_observer: str
    server: ServerPlan | None = None
    tuning: TuningStatus | None = None
    traffic: str = ""
    """What the plan has said of the server's traffic."""
    audits: AuditStatus | None = None
    shows_link: bool = True
    """If not, the text names the file that holds a private link, because the output may be a service's log."""

    @property
    def secret(self) -> str | None:
        """That of the link which opens the page, if the page is private."""
        shown = PageTexts(self.folder.path, self.manifest, self.options.recruiting).shown
        return self.folder.link.page_secret(self.folder.newest_phase().manifest, shown)

    def fields(self, served: dict[str, Any]) -> dict[str, Any]:
        """Return the output of ``--json``, given that of the bootstrap peer."""
        address = served["address"]
        shown = PageTexts(self.folder.path, self.manifest, Recruiting(install=self.options.install)).shown
        url = self._public_url(served.get("url"))
        secret = self.secret
        private = {"link": with_secret(url, secret)} if url and secret else {}
        entry = served.get("invitation") or self._entry(address)
        if private and self._joins_by_link:
            entry = private["link"]
        return (
            served
            | private
            | {
                "url": url,
                "install": install_command(shown.install, is_library=has_own_loop(self.manifest)),
                "install_tested": install_command(
                    shown.install, is_library=has_own_loop(self.manifest), is_tested=True
                ),
                "join": join_command(self.manifest, entry, is_data_shared=True),
                "key": self.key and str(self.key),
                "observer": not self.no_observer,
                "disk": self.server and self.server.disk(has_observer=not self.no_observer).total,
                "anchors": self.folder.is_delegated() or self.options.delegation is not None,
                "pauses_on_divergence": self._pauses,
                "tunes_itself": self.tuning is not None and self.tuning.is_active,
                "until": self.tuning and self.tuning.until,
                "auditor": self.audits and (self.audits.manifest.audit.auditor or None),
                "observer_peer": self.audits and self.audits.observer,
                "publish": self.options.publish,
                "sign": self._signature(RunAddress.parse(address), served["peer"]),
            }
        )

    @property
    def _joins_by_link(self) -> bool:
        """Whether the link admits nodes, and the volunteers can reach the page to which it leads."""
        is_reachable = self._is_local or self.options.has_tunnel or self.options.public_page_port is not None
        return self.folder.link.is_private and is_reachable

    def _link_only_watches(self, fields: dict[str, Any]) -> bool:
        """Return whether a link opens the page, while each node needs an invitation."""
        return "link" in fields and self.manifest.access.admit == "ticket" and not self.folder.link.is_private

    def _public_url(self, local: str | None) -> str | None:
        """Return the page's URL for others, given that for this machine."""
        if not local:
            return None
        if self.options.has_tunnel:
            return tunnel_url(self.public)
        is_forwarded = self.options.upnp and self.options.public_page_port is not None
        if is_forwarded or parse_endpoint(self.options.http_or_default)[0] in _ALL_INTERFACES:
            return f"http://{self._host}:{urlsplit(local).port}/"
        return local

    def overview(self, fields: dict[str, Any]) -> list[str]:
        """Return the default text for the result of :meth:`fields`.

        It holds only what the next step needs, and ends with what the organiser passes on. :meth:`lines` and the
        hosting guide have the later steps.
        """
        shown = PageTexts(self.folder.path, self.manifest, self.options.recruiting).shown
        blocks = [[self._subject()]]
        if shown.hardware and self._is_local:  # Volunteers read it on the page.
            blocks.append([f"A node needs: {shown.hardware}"])
        blocks += self._tasks(fields, is_brief=True)
        blocks.append(self._from_home(fields["url"]))
        blocks.append(self._upkeep(fields))
        blocks.append(self._how_to_pass_atoll_on(fields))
        blocks += self._invitation(fields)
        return [line for line in paragraphs(blocks) if line]

    def _upkeep(self, fields: dict[str, Any]) -> list[str]:
        """Say in one line what keeps the server reachable."""
        sentences = [ONLY_HERE if self._is_local else self._firewall(fields)]
        if os.isatty(0):
            sentences.append("Closing this terminal stops the server.")
        if not self._is_local:
            is_key_exposed = self.key is not None and self.manifest.access.admits_strangers
            sentences.append(MOVE_KEY if is_key_exposed else "For a long run, see docs/host.md.")
        return [" ".join(sentences)]

    def _invitation(self, fields: dict[str, Any]) -> list[list[str]]:
        """Return the last blocks, which say how to watch and how to join."""
        join = self._short_join(fields)
        start = f"Training starts once {self._needed} or more volunteers run:"
        if self._is_local:
            start = f"Training starts once {self._needed} or more nodes run this, each with its own --state DIR:"
        commands = [*self._install(fields), join]
        if not fields["url"] or self._link_only_watches(fields):  # :meth:`_admission` names such a link.
            return [[start, *commands]]
        if self._page(fields).rstrip("/") not in join:
            return [[f"Watch it at {self._page(fields)}"], [start, *commands]]
        entry = "private link" if "link" in fields else "URL"
        return [[f"The {entry} also opens the page. {start}", *commands]]

    def lines(self, fields: dict[str, Any]) -> list[str]:
        """Return the text of ``--verbose`` for the result of :meth:`fields`."""
        hardware = PageTexts(self.folder.path, self.manifest, self.options.recruiting).shown.hardware
        run = f"Run {self.manifest.name} ({fields['run_id'][:12]})"
        blocks = [
            [f"{run} is online. It trains with {self._needed} or more nodes."],
            [self._subject()],
            [f"A node needs: {hardware}"] if hardware else [],
            ["Its web page:", self._page(fields)] if fields["url"] else [],
            self._from_home(fields["url"]),
            self._how_to_pass_atoll_on(fields),
            ["Volunteers run:", *self._install(fields), self._full_join(fields)],
            *self._tasks(fields, is_brief=False),
            [self._precautions()],
        ]
        if self.server is not None:
            blocks.append([f"Until the end of the run, this server needs {human_bytes(fields['disk'])} of disk space."])
        if os.isatty(0):
            blocks.append(self._how_to_keep_running())
        test = f"{self._firewall(fields)} To test that, on another machine:"
        entry = shlex.quote(self._shown_entry(fields))
        blocks += [[ONLY_HERE] if self._is_local else [test, f"atoll doctor {entry}"], self.key_lines()]
        return [*paragraphs(blocks), ""]

    def _subject(self) -> str:
        """Say what is trained on what."""
        manifest = self.folder.newest_phase().manifest
        model = describe_model(manifest)
        if has_own_loop(manifest):
            return f"Training {model}"
        data = DataConfig.from_table(manifest.data).located(self.folder.files)
        paths = split_paths(data.path)
        names = [path if "://" in path else Path(path).name or path for path in paths]
        if len(names) > 3:
            names[2:] = [f"and {len(names) - 2} more"]
        named = {"private": "each volunteer's own files", "stdlib": "Python's standard library"}
        if data.source in named:
            return f"Training {model}, on {named[data.source]}"
        count = f" ({several(data.count, 'file')})" if data.count else ""
        return f"Training {model}, on {', '.join(names)}{count}"

    def _how_to_pass_atoll_on(self, fields: dict[str, Any]) -> list[str]:
        if fields["install_tested"] or self._is_local:
            return []
        # The folder itself may hold the owner's key and the data, which `git archive` leaves out.
        return ["Send volunteers atoll.zip (in a clone: git archive -o atoll.zip HEAD), or give --install URL."]

    def _install(self, fields: dict[str, Any]) -> list[str]:
        """Return the command with which volunteers install atoll, if they need one."""
        if fields["install_tested"]:
            return [fields["install_tested"]]
        if self._is_local:
            return []
        return [archive_install_command(is_library=has_own_loop(self.manifest))]

    def _link(self, fields: dict[str, Any]) -> str:
        return str(fields["link"]) if self.shows_link else "LINK"

    def _page(self, fields: dict[str, Any]) -> str:
        if "link" not in fields:
            return str(fields["url"])
        return self._link(fields) if self.shows_link else f"the LINK in {self.folder.link.text}"

    def _shown_entry(self, fields: dict[str, Any]) -> str:
        """Return what volunteers give to their nodes, or a word for it if it is a secret that a log must not get."""
        if "link" in fields and self._joins_by_link:
            return self._link(fields)
        if "invitation" in fields:
            return str(fields["invitation"]) if self.shows_link else f"@{self.folder.link.invitation}"
        return self._entry(fields["address"])

    def _full_join(self, fields: dict[str, Any]) -> str:
        return join_command(self.manifest, self._shown_entry(fields), is_data_shared=True)

    def _short_join(self, fields: dict[str, Any]) -> str:
        """Return the command with the page's URL, if volunteers can reach the page and need nothing else."""
        if "link" in fields or "invitation" in fields:
            return self._full_join(fields)
        is_public = bool(fields["url"]) and urlsplit(fields["url"]).hostname == self.public.name.lower()
        # A router that gives the peers' port another number may do so with the page's too.
        ports = [Multiaddr.parse(text, listen=True).port for text in self.options.listen_addresses]
        has_known_port = self.options.has_tunnel or self.options.upnp or self.public.port in ports
        is_enough = self.manifest.access.admits_strangers or bool(self.options.invitation)
        if not (is_public and has_known_port and is_enough):
            return str(fields["join"])
        return join_command(self.manifest, fields["url"].rstrip("/"), is_data_shared=True)

    def _from_home(self, url: str | None) -> list[str]:
        """Name the page's local URL, because many routers do not loop connections to their public address back."""
        if not (url and self.options.upnp and self.options.public_page_port is not None):
            return []
        host, _ = parse_endpoint(self.options.http_or_default)
        port = urlsplit(url).port
        if self.secret is not None:
            return ["If the link fails at home, put this machine's local IP address into it."]
        if host not in _ALL_INTERFACES:
            return [f"If the URL fails at home, use http://{host}:{port}."]
        return [f"If the URL fails at home, use http://127.0.0.1:{port} here, or this machine's local IP address."]

    def _firewall(self, fields: dict[str, Any]) -> str:
        """Say what must stay open for the volunteers."""
        if self.options.has_tunnel:
            port = parse_endpoint(self.options.http_or_default)[1]
            return f"Keep the tunnel to port {port} running. It carries {self.traffic or 'all that this server moves'}."
        ports = f"TCP port {self.public.port}"
        if fields["url"] and self.options.public_page_port is not None:
            ports = f"TCP ports {self.public.port} and {urlsplit(fields['url']).port}"
        if not self.options.upnp:
            return f"Keep {ports} open."
        caution = " If its address changes, so does the URL." if self.options.is_named_by_router else ""
        if not fields.get("forwarded"):
            return f"The router does not forward {ports} yet, and the server keeps asking; see the warning.{caution}"
        return f"The router forwards {ports}; any firewall here must allow that.{caution}"

    @property
    def _is_local(self) -> bool:
        return self.options.is_trial(self.public)

    @property
    def _needed(self) -> int:
        manifest = self.folder.newest_phase().manifest
        return manifest.round.quorum * manifest.stages.count

    def _tasks(self, fields: dict[str, Any], *, is_brief: bool) -> list[list[str]]:
        """Return the blocks on what the owner has to sign, and on what the server will and will not do."""
        # Where the key or the organiser is on this machine, commands can read the address from its file.
        is_run_here = is_brief and (self.key is not None or self._is_local)
        run = shlex.quote(f"@{self.folder.address}") if is_run_here else fields["address"]
        blocks = [self._admission(fields, run, is_brief=is_brief)]
        if not is_brief and "link" in fields and fields["url"].startswith("http:") and not self._is_local:
            blocks.append(
                ["With plain http, a hostile network can steal the link from a browser, but not from a node."]
            )
        if fields["sign"]:
            blocks.append(["For the run to use this server, the organiser signs:", fields["sign"]])
        # The signed history protects against strangers, and a first server already signs it for a second.
        needs_anchors = self.manifest.access.admits_strangers and not self._is_local and not self.options.peer
        if not fields["anchors"] and (needs_anchors or not is_brief):
            blocks.append(self._delegation(run, fields["peer"]))
        if self.tuning is not None:
            blocks += self.tuning.blocks(run, self._key, is_brief=is_brief)
        if self.audits is not None and not (is_brief and self._is_local):
            blocks += self.audits.blocks(run, self._key, is_brief=is_brief)
        return [*blocks, self._observer(run, is_brief=is_brief)]

    def _admission(self, fields: dict[str, Any], run: str, *, is_brief: bool) -> list[str]:
        """Say who may join, and how the organiser lets somebody in or out."""
        if not self.manifest.access.has_tickets:
            is_open = self.folder.newest_phase().manifest.access.admit == "open"
            warning = "This run is open: anybody who finds the server can join, and download what it trains on."
            return [warning] if is_open else []
        if self.folder.link.is_private:
            command = f"atoll ticket new-link {run} --key {self._key}"
            if self.secret is None:
                return ["This server has no valid link, so its page opens to nobody. To make a new one:", command]
            return [] if is_brief else ["Only those with the link can join or watch. If it leaks:", command]
        what = "To make an invitation:"
        if self._link_only_watches(fields):
            page = f"Watch it at {self._page(fields)} (this link only opens the page)."
            what = f"{page if is_brief else 'The link only opens the page.'} {what}"
        if self.manifest.access.admit == "earned":
            what = "Strangers wait in line. To invite your own nodes and your friends, who are trusted at once:"
        return [what, f"atoll ticket issue {run} --key {self._key}"]

    def _delegation(self, run: str, peer: str) -> list[str]:
        what = " in place of the other" if self.options.peer else ""
        command = f"atoll anchor delegate {run} --key owner.key --to {peer} --days {DELEGATION_DAYS}"
        if self.options.pause_on_divergence:
            command += " --pause-on-divergence"
        return [f"To let this server sign the run's history{what}:", self._piped(command, self.folder.delegation)]

    def _observer(self, run: str, *, is_brief: bool) -> list[str]:
        """Say why no observer runs. A brief text leaves out what the organiser has chosen."""
        if self.no_observer:
            lost = "no validation loss"
            if self.options.on_checkpoint:
                lost += " and no --on-checkpoint"
            elif is_brief and (self.options.observer is False or has_own_loop(self.manifest)):
                return []
            return [f"There is no observer, and so {lost}: {self.no_observer}."]
        if self.manifest.access.has_tickets and not self.folder.can_invite_observer:
            issue = f"atoll ticket issue {run} --key owner.key --label observer --expires 10y"
            return ["The observer waits for an invitation:", self._piped(issue, self.folder.invitation)]
        return []

    @property
    def _pauses(self) -> bool:
        return self.folder.is_delegated() and self.folder.may_pause(self.manifest)

    def _how_to_keep_running(self) -> list[str]:
        service = f"atoll host --state {shlex.quote(str(self.folder.path))} --service {service_manager() or 'compose'}"
        return ["The server stops when this terminal closes. To keep it running, stop it and run:", service]

    def _precautions(self) -> str:
        """Say what the server does while nobody is watching, and which options would add to that."""
        sentences = ["The server pauses the run if it diverges."] if self._pauses else []
        if not stored_values(self.folder):
            sentences.append("With --notify URL, it tells you when the run needs you.")
        else:
            sentences.append("It notifies you when the run needs you, and once a day.")
        if self.options.publish is not None:
            sentences.append(f"It uploads the model to {self.options.publish}.")
        else:
            sentences.append("With --publish USER/MODEL, it keeps a copy of the model on the Hub.")
        return " ".join(sentences)

    def key_lines(self) -> list[str]:
        """Say where the owner's key is, and how to take it off the server."""
        if self.key is None:
            return []
        if self._is_local:
            return [f"The owner's key is {self.key}. Whoever has it controls the run."]
        path = shlex.quote(str(self.key))
        copy = f"(umask 077; set -C; ssh {self._login} {shlex.quote(f'cat {path}')} > owner.key)"
        remove = shlex.quote(f"cmp - {path} && rm {path}")  # A login script that prints would have damaged the copy.
        return [
            f"The owner's key is {self.key}. Whoever has it controls the run, and the server no longer needs it. To "
            "move it, on your own computer:",
            f"{copy} && ssh {self._login} {remove} < owner.key",
        ]

    def _signature(self, address: RunAddress, own: str) -> str | None:
        """Return the command with which the owner adds this server, unless that is done or impossible."""
        phase = self.folder.newest_phase()
        given = [text for texts in self.options.peer or () for text in texts.split(",")]
        is_further_server = bool(given) or own in phase.servers.removed
        if not is_further_server:
            return None
        if any(peer_of(text) == own for text in phase.bootstrap):
            return None
        # `--peer` replaces the whole list, so the command must name the servers that stay too.
        others = [text for text in given if peer_of(text) not in phase.servers.removed] or phase.bootstrap
        mine = [text for text in address.peers if peer_of(text) == own] or [f"{self.public}/p2p/{own}"]
        everyone = ",".join([*mine, *others])
        return f"atoll run set {RunAddress(address.run_id, others or given)} --key {self._key} --peer {everyone}"

    def _entry(self, address: str) -> str:
        return "INVITATION" if self.manifest.access.has_tickets else address

    def _piped(self, command: str, file: Path) -> str:
        if self._is_local:
            return f"(umask 077; {command} > {shlex.quote(str(file))})"
        return f"{command} | ssh {self._login} {shlex.quote(f'umask 077; cat > {shlex.quote(str(file))}')}"

    @property
    def _key(self) -> str:
        return shlex.quote(str(self.key or "owner.key"))

    @property
    def _host(self) -> str:
        return f"[{self.public.name}]" if self.public.host == "ip6" else self.public.name

    @property
    def _login(self) -> str:
        # SSH gets through neither the router nor the tunnel.
        host = socket.gethostname() if self.options.upnp or self.options.has_tunnel else self.public.name
        return shlex.quote(f"{getpass.getuser()}@{host}")


def paragraphs(blocks: list[list[str]]) -> list[str]:
    """Return the lines for blocks that each hold a sentence and its commands, or nothing."""
    lines = []
    for sentence, *commands in filter(None, blocks):
        lines += ["", sentence]
        lines += [f"    {command}" for command in commands]
    return lines
