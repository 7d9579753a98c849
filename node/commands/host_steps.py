"""The steps of ``atoll host``: check the options and the machine, get the run, and serve it or write a service."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from atoll.node.data.apart import check_apart
from atoll.node.data.pinning import absolute
from atoll.node.data.sources import split_weights
from atoll.node.hosting import HTTP_PORT, PORT, auto_tuning, licensing, needs, notifying, publishing, service
from atoll.node.hosting.folder import HostFolder, Settings
from atoll.node.hosting.prompting import keep_prompts
from atoll.node.hosting.reachability import check_public, free_ports, public_address
from atoll.node.hosting.room import Room, exporting
from atoll.node.hosting.server import Server, serve
from atoll.node.hosting.summary import Summary
from atoll.node.hosting.tuner import Dates
from atoll.node.models.files import looking_in
from atoll.node.models.login import expiry_warning
from atoll.node.models.module_config import is_module
from atoll.node.monitor.command_warnings import hand_over, print_warning
from atoll.node.organiser.drafts.summaries import Notes
from atoll.node.organiser.exports.hub_upload import check_upload
from atoll.node.organiser.prompts import data_paths, read_prompt_file
from atoll.node.runtime.checkpoint_command import split_command
from atoll.protocol.archive.disk_needs import RunSize
from atoll.protocol.base import units
from atoll.protocol.base.child_process import command
from atoll.protocol.base.disk import temporary_folder
from atoll.protocol.base.errors import NetworkError, ResourceError, StateError, UsageError
from atoll.protocol.base.host_limits import available_memory
from atoll.protocol.base.printable import harmless, repair_text
from atoll.protocol.base.shutdown import run_to_end
from atoll.protocol.base.state_folder import StateFolder, state_home
from atoll.protocol.libp2p.streams.rate_options import read_caps, read_relay_rate
from atoll.protocol.membership.names import NameBook
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.signed_manifest import load_signed
from atoll.protocol.rules.versions import NEWEST_PROTOCOL
from atoll.protocol.sync.data_pieces import LOCAL_SOURCES
from atoll.protocol.sync.file_list import SCHEME, split_paths
from atoll.protocol.sync.files import files_beside
from atoll.protocol.watch.options import EVERYWHERE, WatchOptions, parse_endpoint
from atoll.protocol.watch.page_texts import PageTexts
from atoll.protocol.watch.recruiting import LIMITS, Recruiting, install_command
from atoll.protocol.wire.address import Multiaddr, RunAddress, announce_addresses, listen_addresses, read_address
from atoll.protocol.wire.identity import load_identity, open_identity

from .data import reporting
from .manifest_output import print_notes
from .options.arguments import print_json
from .options.inherited import Inherited, as_words
from .options.stored_values import plain_value, suits

if TYPE_CHECKING:
    from atoll.node.planning.planner import PlanOptions

_REMEMBERED = ("public_name", "observer", "key", "skip_check", "pause_on_divergence", "auto_tune")


class Host:
    """One call of ``atoll host``."""

    def __init__(self, ctx: typer.Context, inherited: Inherited) -> None:
        self._ctx, self._inherited = ctx, inherited
        sources = {name: getattr(ctx.get_parameter_source(name), "name", "") for name in ctx.params}
        self._given = given = {
            name: plain_value(ctx, name) for name, source in sources.items() if source in ("COMMANDLINE", "ENVIRONMENT")
        }
        """The options that the user has given, as JSON values with absolute paths."""
        if "data" in given:
            given["data"] = _absolute_sources(given["data"])
        if "val_data" in given:
            given["val_data"] = absolute(given["val_data"])
        if os.path.isdir(given.get("tokenizer", "")):
            given["tokenizer"] = os.path.abspath(given["tokenizer"])
        if "invitation" in given:
            given["invitation"] = given["invitation"] and read_address(given["invitation"])
        self._planned = {name: value for name, value in given.items() if name in inherited.plan or name == "name"}
        self._folder = HostFolder(Path(given.get("state") or state_home() / "host"))
        self._settings = Settings()
        self._options: dict[str, Any] = {}
        """The server's options, including the remembered ones."""

    def run(self) -> int:
        """Carry out the command, and return its exit code."""
        folder = self._folder
        if self._given.get("notify_test"):  # It needs no lock, so it also works while the server is running.
            return self._test_receivers()
        for path in _local_data(self._given):
            check_apart(path, folder.path, "--state", folder=True)
        for path in self._given.get("val_data", ()):
            check_apart(path, folder.path, "--state", folder=True)
        # The URLs are secret, so they stay out of host.json and of further command lines.
        urls = notifying.checked_urls(self._given.pop("notify")) if "notify" in self._given else None
        if "prompts" in self._given:  # Planning a new run takes long, so a mistake is reported first.
            read_prompt_file(self._given["prompts"], [*_local_data(self._given), *self._given.get("val_data", ())])
        with StateFolder(folder.path):
            self._ctx.obj["state"] = folder.path
            stored = folder.load()
            is_new = self._check_run(stored)
            if not is_new and (warning := open_identity(folder.path / "identity.key")[1]):
                print_warning(warning)  # The steps below would otherwise create the key without a word.
            self._settings = Settings() if is_new or stored is None else stored
            public, local = self._check_server(is_new)
            if is_new and (code := self._create(public)):
                return code
            manifest = load_signed(folder.manifest)
            self._recruiting().check(manifest)
            key = self._owners_key(manifest)
            self._delegate(manifest, key, public, is_new)
            self._claim_repository(manifest)
            newest = folder.newest_phase()
            tuning = self._tuning(newest, key)
            server = self._room.server_plan(RunSize.from_manifest(newest.manifest))
            no_observer = self._why_no_observer(manifest)
            summary = Summary(folder, manifest, public, key, self._options, no_observer, server, tuning)
            self._keep_prompts(newest.manifest, summary.no_observer)
            if urls is not None:
                notifying.keep_urls(folder, urls)
            if "service" in self._given:
                return self._write_service(summary)
        if is_new and "torch" in sys.modules:  # Signing has loaded the model, and the server must not keep its memory.
            sys.stdout.flush()
            sys.stderr.flush()
            hand_over()
            os.execv(sys.executable, command("atoll", "host", *as_words(self._ctx.command, self._given)))
        if warning := expiry_warning():
            print_warning(warning)
        return self._serve(summary, local)

    def _test_receivers(self) -> int:
        names = notifying.send_test(self._folder, self._given.get("notify"))
        if "json" in self._given:
            print_json({"receivers": names})
        else:
            self._say_all([f"{name} has accepted the message" for name in names])
        return 0

    def _delegate(self, manifest: Manifest, key: Path | None, public: Multiaddr, is_new: bool) -> None:
        """Sign the server's permission while the owner's key is here. In a new run, it includes pausing."""
        options, folder = self._options, self._folder
        wanted = self._given.get("pause_on_divergence")
        if wanted and not manifest.access.steerable:
            raise UsageError("this run cannot be steered, and so not paused; leave out --pause-on-divergence")
        if is_new and wanted is None and manifest.access.steerable:
            wanted = options["pause_on_divergence"] = True
        if options.get("peer") or "delegation" in options:
            return
        if key is not None:
            folder.delegate(manifest, key, str(public), is_pausing=wanted)
        elif wanted is not None and folder.is_delegated() and wanted != folder.may_pause(manifest):
            raise UsageError(
                "only the owner can change whether the server may pause the run; give --key, or replace "
                f"{folder.delegation} with the output of `atoll anchor delegate`"
            )

    def _tuning(self, newest: Phase, key: Path | None) -> auto_tuning.TuningStatus:
        """Apply the options of automatic tuning to a run that exists."""
        settings = self._settings
        folder = self._folder
        if auto_tuning.move_date(settings, self._given) and settings.since is None:
            settings.since = time.time()
        status = auto_tuning.TuningStatus(newest, folder.peer_id(), settings.until, self._options.get("auto_tune"))
        if self._given.get("auto_tune") and status.obstacle:
            raise auto_tuning.refusal(status.obstacle)
        if key is not None and newest.first.access.admit == "ticket" and not self._options.get("peer"):
            folder.invite_guest(newest.first, key)
        has_invitation = folder.guest_invitation.exists() or folder.invitation.exists()
        if status.is_active and newest.first.access.admit == "ticket" and not has_invitation:
            print_warning(
                "the server cannot tune the run until it has an invitation; start it once with --key, or save one from "
                f"`atoll ticket issue` as {folder.guest_invitation}"
            )
        return status

    def _claim_repository(self, manifest: Manifest) -> None:
        """Find out now whether ``--publish`` will work. A server that merely restarts does not depend on the Hub."""
        if not any(name.startswith("publish") for name in self._given) or "publish" not in self._options:
            return
        if reason := self._why_no_observer(manifest):
            raise UsageError(f"--publish needs the observer, but {reason}")
        try:
            publishing.claim(self._options, manifest)
        except NetworkError as error:
            if self._settings.options.get("publish") != self._options["publish"]:
                raise
            print_warning(str(error))  # It has worked before.

    def _keep_prompts(self, manifest: Manifest, no_observer: str) -> None:
        obstacle = no_observer or ("" if _can_validate(manifest) else "only the nodes have this run's data")
        if not WatchOptions(self._options["http"]).serves_page:
            obstacle = "--http is off"
        prompts = None
        if "prompts" in self._given:
            data = [*data_paths(manifest.data), *_local_data(self._options)]
            prompts = read_prompt_file(self._given["prompts"], data)
        if prompts and obstacle:
            print_warning(f"--prompts has no effect, because it needs the page and an evaluating observer: {obstacle}")
        keep_prompts(self._folder, prompts, can_show=not obstacle)

    @property
    def _key(self) -> Path:
        return Path(self._options.get("key") or self._folder.path / "owner.key")

    def _owners_key(self, manifest: Manifest) -> Path | None:
        """Return the owner's key if it is on this machine. Raises :class:`UsageError` if ``--key`` names another."""
        is_named = "key" in self._given
        if not (is_named or self._key.exists()):
            return None
        if (holder := load_identity(self._key).peer_id) != manifest.owner and is_named:
            raise UsageError(
                f"{self._key} is the key of {holder}, and the run belongs to {manifest.owner}; use that key"
            )
        return self._key if holder == manifest.owner else None

    def _say(self, line: str) -> None:
        typer.echo(harmless(repair_text(line), keep=""), err="json" in self._given)

    # --- checks

    def _check_run(self, stored: Settings | None) -> bool:
        """Check that the options name one run, which suits the folder, and return whether it is new to ``host``."""
        given, folder, flags = self._given, self._folder, self._flags()
        sources = [name for name in ("manifest", "join") if name in given]
        fixed = {name: value for name, value in self._planned.items() if name not in auto_tuning.DATE_OPTIONS}
        if len(chosen := [*sources, *[name for name in fixed if name != "data"][:1]]) > 1:
            raise UsageError(
                f"{flags[chosen[0]]} names a signed run, which {flags[chosen[1]]} cannot change; leave one out"
            )
        held, wanted = folder.held_run(stored), None
        if "manifest" in given:
            wanted = load_signed(Path(given["manifest"])).run_id.hex()
        elif "join" in given:
            wanted = RunAddress.parse(read_address(given["join"])).run_id.hex()
        if held is None:
            if not sources and not self._planned:
                raise UsageError(
                    f"{folder.path} holds no run yet; give --model, --preset, --days, --manifest or --join"
                )
            return True
        if wanted not in (None, held):
            raise folder.other_run(held, f"and {flags[sources[0]]} names run {str(wanted)[:12]}")
        if stored is None and wanted is None:
            raise folder.other_run(held, "which `atoll host` did not start. To serve that one, give its --manifest")
        if stored is not None and wanted is None:
            planned = (stored.planned or {}) | ({"data": given.get("data")} if _needs_copy(stored) else {})
            if self._planned.get("tokenizer") == "bytes" and "tokenizer" not in load_signed(folder.manifest).model:
                planned["tokenizer"] = "bytes"  # It only states what the run does, however it came to that.
            if name := next((name for name, value in fixed.items() if planned.get(name) != value), None):
                raise folder.other_run(held, f"which was made with another {flags[name]}. To resume it, leave that out")
        return stored is None

    def _flags(self) -> dict[str, str]:
        return {str(parameter.name): parameter.opts[0] for parameter in self._ctx.command.params}

    def _check_server(self, is_new: bool) -> tuple[Multiaddr, Multiaddr]:
        """Check the server's options and ports, and return its public and its local address."""
        inherited, given, before = self._inherited, self._given, self._settings.options
        names = {*_REMEMBERED, *inherited.bootstrap, *inherited.observe} - {"prompts"}  # The observer keeps those.
        if "manifest" in given or "join" in given or (not is_new and _needs_copy(self._settings)):
            names.add("data")  # It is this server's copy.
        options = self._options = before | {name: value for name, value in given.items() if name in names}
        for name, value in before.items():
            if not suits(self._ctx, name, value):
                raise StateError(f"{self._folder.path / 'host.json'} has an invalid option {name!r}; remove it there")
        publishing.check(self._folder, options, is_given="publish" in given)
        if "license" in given:
            options["license"] = licensing.keep_license(self._folder, given["license"])
        listen = listen_addresses(options.setdefault("listen", [str(PORT)]))
        ports = [Multiaddr.parse(text, listen=True).port for text in listen]
        if not all(ports):
            raise UsageError(f"--listen needs a fixed port, because it is published; give one such as {PORT}")
        public = public_address(options.get("public_name"), options.get("announce", ()), ports[0])
        options.setdefault("http", f"{EVERYWHERE}:{HTTP_PORT}")
        announce_addresses(options.get("announce", ()))
        read_caps(options.get("max_upload"), options.get("max_download"))
        read_relay_rate(True, options.get("relay_rate"))
        units.parse_size(options.get("archive_size", "1GB"), "--archive-size")
        if "on_checkpoint" in given:  # The program is found now, because a service has another PATH and directory.
            options["on_checkpoint"] = shlex.join(split_command(given["on_checkpoint"]))
        if not (places := free_ports(listen)):
            raise UsageError(f"--listen names no TCP port; give one such as {PORT}")
        watch = WatchOptions(options["http"], recruiting=self._recruiting())
        watch.check()
        if watch.serves_page and (port := parse_endpoint(options["http"])[1]) in ports:
            raise UsageError(f"the page and the peers cannot share port {port}; choose another with --http or --listen")
        if not options.get("skip_check"):
            try:
                asyncio.run(check_public(public, places))
            except NetworkError as error:
                if any(before.get(name) != options.get(name) for name in ("public_name", "announce", "listen")):
                    raise
                print_warning(str(error))  # It has worked before, and the network may not be up yet.
        if public.loopback:
            print_warning(f"only this machine can reach {public.name}; volunteers need another --public-name")
        place = places[0]
        return public, replace(place, name={"0.0.0.0": "127.0.0.1", "::": "::1"}.get(place.name, place.name))

    def _recruiting(self) -> Recruiting:
        return Recruiting(**{name: self._options.get(name) for name in LIMITS})

    @property
    def _room(self) -> Room:
        return Room(self._folder, self._settings, self._options)

    def _why_no_observer(self, manifest: Manifest) -> str:
        wanted, needed, free = self._options.get("observer"), self._settings.observer_memory, available_memory()
        if wanted is False:
            return "--no-observer was given"
        if not _can_validate(manifest) and not exporting(self._options):
            return "only the nodes have this run's data"
        if wanted is None and needed > free:
            sizes = f"about {units.human_bytes(needed)} of RAM, and {units.human_bytes(free)} are available"
            return f"the server would need {sizes}. Run `atoll observe ADDRESS` elsewhere, or add --observer"
        return ""

    # --- a new run

    def _create(self, public: Multiaddr) -> int:
        """Put the run into the folder. Returns 0, or the exit code of a plan that does not fit."""
        given, folder, settings = self._given, self._folder, self._settings
        if "join" not in given and not (folder.path / "identity.key").exists():
            NameBook(folder.path).add({folder.peer_id(): "bootstrap"})  # `atoll run` sees a new run by it.
        if "manifest" in given:
            source = Path(given["manifest"])
            with looking_in(files_beside(source)):
                self._room.check(load_signed(source))
            folder.copy_manifest(source)
        elif "join" in given:
            self._join(public)
        elif code := self._plan():
            return code
        manifest = load_signed(folder.manifest)
        # A further server fetches the initial weights from the other servers, and an own module has them in its files.
        if "join" not in given and not folder.store_initial(manifest) and not is_module(manifest.model):
            print_warning(
                "this machine lacks the model's initial weights, so the server fetches them from the first nodes. "
                "Until it has them, it does not help with the rounds, which then take longer"
            )
        copied = PageTexts(folder.path, manifest, Recruiting()).shown  # A further server shows what the others show.
        with looking_in(folder.files):
            if not is_module(manifest.model) and not copied.hardware:
                on_gpu = str(given["gpu"]).lower() != "cpu" if "gpu" in given else None
                settings.options["hardware"] = needs.node_hardware(manifest, on_gpu=on_gpu)
        if not copied.install and (install := install_command()):  # A container has only a copy of this installation.
            settings.options["install"] = install.rpartition(" ")[2].strip("'")
        settings.run_id = manifest.run_id.hex()
        folder.save(settings)
        self._options = settings.options | self._options
        return 0

    def _join(self, public: Multiaddr) -> None:
        from atoll.node.hosting.second import copy_run

        def on_manifest(manifest: Manifest) -> None:
            with looking_in(self._folder.files):
                self._room.check(manifest)

        address, listen = RunAddress.parse(read_address(self._given["join"])), listen_addresses(self._options["listen"])
        is_tested = not self._options.get("skip_check") and Multiaddr.parse(listen[0], listen=True).port == public.port
        with temporary_folder("atoll-host-") as scratch:
            copying = copy_run(address, self._folder, scratch, listen if is_tested else None, on_manifest, self._say)
            self._settings.options["peer"] = asyncio.run(copying)

    def _plan(self) -> int:
        from atoll.node.organiser.drafts.signing import sign_draft
        from atoll.node.planning import given_settings
        from atoll.node.planning.models import planned_shape, resolved
        from atoll.node.planning.planner import PlanOptions, plan_for_host, write_plan
        from atoll.node.planning.recommendation import recommend

        folder = self._folder
        values = dict(self._planned)
        name = values.pop("name", None)
        values |= {key: Path(values[key]) for key in ("machines", "plot") if key in values}
        values |= {"relay_rate": self._options.get("relay_rate"), "output": folder.manifest, "force": True}
        caps = read_caps(self._options.get("max_upload"), self._options.get("max_download"))
        values |= {"server": replace(caps, is_helper=self._options.get("helper", True))}
        with reporting():
            if recommendation := recommend(PlanOptions.read(values)):
                values["preset"] = recommendation.preset
                self._say_all(recommendation.lines())
        given = PlanOptions.read(values).given
        named = [source for source in (given.model.preset, given.model.model, given.model.init_from) if source]
        if len(named) != 1:
            raise UsageError("choose the model with one of --model NAME, --preset 150m and --init-from PATH")
        if given.values.get("access.admit") == "list" and folder.peer_id() not in given.values.get("access.peers", ()):
            raise UsageError(f"access.peers must list this server, which is {folder.peer_id()}; or use --admit ticket")
        if name is None and "name" not in given.values:
            name = Path(str(named[0])).name[:64] or "run"
        if name is not None:
            values["settings"] = [*values.get("settings", ()), f"name={name}"]
        if given.model.model:  # That loads transformers, and may ask the Hub.
            self._say("planning the run, which reads the model's settings and the data")
        options = PlanOptions.read(values).with_tokenizer(expects_text=True)
        full = resolved(options.given)
        shape = planned_shape(full, parameters=None) if full.model.model else given_settings.shape(full, None)
        stages = full.model.stages or 1
        self._room.note_model(shape, stages, is_pretrained=full.model.model is not None)
        self._room.spare_disk(needs.least_run(shape, stages))  # Planning reads the data, which can take long.
        with reporting():
            plan = plan_for_host(options)
            job, size = plan.found.job, plan.server.run
            self._room.note_model(job.shape, size.stages, job.is_pretrained)
            if plan.found.fits:
                self._room.fit_archive(size)
            self._settings.planned = self._planned
            if options.deadline is not None:
                self._settings.until = options.deadline.at
                self._settings.since = options.deadline.at - options.deadline.seconds
            folder.save(self._settings)  # Without a run id, it marks the manifest as unfinished.
            print_notes(Notes(plan.lines(self._room.server_plan(size)), plan.warnings), self._say)
            draft = write_plan(plan)
            if draft is None:
                return ResourceError.exit_code
            print_notes(draft.notes, self._say)
            permit = self._permit(options, draft.manifest)
            self._say("signing the run, which downloads the model and reads the data")
            notes = sign_draft(folder.manifest, self._key, permit).notes
        # Signing repeats much of what the draft has said, some of it after the file's name.
        told = {*draft.notes.warnings, *(f"{folder.manifest}: {warning}" for warning in draft.notes.warnings)}
        new_lines = [line for line in notes.lines if line not in draft.notes.lines]
        new_warnings = [warning for warning in notes.warnings if warning not in told]
        print_notes(Notes(new_lines, new_warnings), self._say)
        return 0

    def _permit(self, options: PlanOptions, draft: Manifest) -> Callable[[Manifest], Manifest]:
        """Return what gives a new run's manifest the permission to be tuned, if it is to have one."""
        given = options.given.values
        wanted = self._options.get("auto_tune")
        obstacle = auto_tuning.obstacle_of(draft, given.get("protocol", NEWEST_PROTOCOL))
        if wanted and obstacle:
            raise auto_tuning.refusal(obstacle)
        if obstacle or not (options.deadline is not None if wanted is None else wanted):
            return lambda manifest: manifest
        return partial(
            auto_tuning.with_permission,
            server=self._folder.peer_id(),
            until=self._settings.until,
            given=given,
            has_budget=options.tokens is not None or options.epochs is not None,
        )

    # --- serving

    def _remember(self) -> None:
        self._settings.options = self._options
        self._folder.save(self._settings)
        licensing.state_license(self._folder, self._options.get("license"))

    def _serve(self, summary: Summary, local: Multiaddr) -> int:
        folder, options, manifest = self._folder, self._options, summary.manifest
        commands = self._ctx.find_root().command.commands  # type: ignore[attr-defined]
        values = {name: value for name, value in options.items() if name in self._inherited.bootstrap}
        values["announce"] = list(
            dict.fromkeys([str(summary.public), *announce_addresses(options.get("announce", ()))])
        )
        values |= {"manifest": folder.manifest, "state": folder.path, "archive": True, "relay": True}
        values["notify"] = notifying.stored_values(folder)
        source = manifest.data.get("source")
        values["share_data"] = source in LOCAL_SOURCES or (manifest.access.steerable and source != "private")
        paths = _local_data(options) if source in LOCAL_SOURCES else []
        observing = {name: value for name, value in options.items() if name in self._inherited.observe}
        observing |= {} if _can_validate(manifest) else {"every": 0}
        if "publish" in options and not self._can_publish(summary):
            observing = {name: value for name, value in observing.items() if not name.startswith("publish")}
        if "publish" not in observing:
            observing.pop("license", None)
        # The options that came from variables are among the words, and the others are not meant for these peers.
        variables = {one.envvar for name in ("bootstrap", "observe") for one in commands[name].params}
        since = self._settings.since
        until = self._settings.until
        server = Server(
            folder,
            bootstrap=[*as_words(commands["bootstrap"], values), "--", *paths],
            observer=None if summary.no_observer else as_words(commands["observe"], observing),
            environment={name: value for name, value in os.environ.items() if name not in variables},
            local=local,
            has_tickets=manifest.access.admit == "ticket",
            key=summary.key,
            on_advice=self._say if manifest.access.steerable and not manifest.stage_manifests else None,
            dates=None if until is None else Dates(since or time.time(), until),
            may_tune=options.get("auto_tune") is not False,
        )

        def on_serving(served: dict[str, Any]) -> None:
            self._remember()  # Only options that have worked are remembered.
            fields = summary.fields(served)
            if "json" in self._given:
                print_json(fields)
            else:
                self._say_all([*summary.lines(fields), ""])

        return run_to_end(serve(server, on_serving, print_warning), service=True)

    def _can_publish(self, summary: Summary) -> bool:
        """Return whether the observer can upload. If not, the terminal and the page say why."""
        obstacle = ""
        if summary.no_observer:
            obstacle = "the server has too little RAM for its observer"
        elif not publishing.has_token():
            obstacle = "the server has no Hugging Face token"
        if obstacle:
            print_warning(f"--publish uploads nothing, because {obstacle}; mend that, and start again")
        publishing.announce(self._folder, self._options, summary.manifest, obstacle)
        return not obstacle

    def _say_all(self, lines: list[str]) -> None:
        for line in lines:
            self._say(line)

    def _write_service(self, summary: Summary) -> int:
        if "publish" in self._options:
            check_upload(self._options["publish"], "--publish")
        self._remember()
        folder, options, manifest = self._folder, self._options, summary.manifest
        if self._given["service"] == "systemd":
            written = service.write_unit(folder, manifest.run_id.hex())
        else:
            named = [path for key in ("path", "val_path") for path in split_paths(str(manifest.data.get(key, "")))]
            data = (_local_data(options) or named) if manifest.data.get("source") in LOCAL_SOURCES else []
            mounts = {Path(path): False for path in (*data, options.get("delegation")) if path and os.path.exists(path)}
            mounts |= {Path(options[n]).parent: True for n in ("address_file", "tensorboard") if n in options}
            written = service.write_compose(folder, manifest.run_id.hex(), mounts, needs_login="publish" in options)
            if options.get("on_checkpoint"):
                print_warning(
                    f"the image lacks the program of --on-checkpoint; add it in {folder.path}/image/Dockerfile"
                )
        if "json" in self._given:
            fields = {
                "run_id": manifest.run_id.hex(),
                "state": str(folder.path),
                "key": summary.key and str(summary.key),
            }
            print_json(fields | {"file": str(written.file), "start": written.start, "logs": written.logs})
        else:
            tuning = summary.tuning.blocks("ADDRESS", shlex.quote(str(self._key))) if summary.tuning else []
            for sentence, *commands in tuning:  # Nobody may read the service's log.
                self._say_all(["", sentence, *(f"    {line}" for line in commands)])
            self._say_all(["", f"Wrote {written.file}. To start the server:", f"    {written.start}", ""])
            self._say_all(["It then prints the page's URL and the volunteers' commands:", f"    {written.logs}"])
        return 0


def _absolute_sources(words: list[str]) -> list[str]:
    """Make the paths in the values of ``--data`` absolute, and keep their weights: ``books:2`` to ``/srv/books:2``."""
    paths, _ = split_weights(words)
    sources = []
    for word, path in zip(words, paths, strict=True):
        if os.path.lexists(path):
            sources.append(absolute([path])[0] + word[len(path) :])
        else:
            sources.append(word)
    return sources


def _local_data(options: dict[str, Any]) -> list[str]:
    """Return the paths of ``--data`` that are not on the Hub, without their weights."""
    paths, _ = split_weights(options.get("data", ()))
    return [path for path in paths if not path.startswith(SCHEME)]


def _needs_copy(settings: Settings) -> bool:
    """Return whether ``--data`` names this server's copy, because the run is from elsewhere or its data has moved."""
    if settings.planned is None:
        return True
    return any(os.path.isabs(path) and not os.path.exists(path) for path in _local_data(settings.planned))


def _can_validate(manifest: Manifest) -> bool:
    return manifest.data.get("source") != "private" and not is_module(manifest.model)
