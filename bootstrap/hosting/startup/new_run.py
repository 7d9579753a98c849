"""Puts a run into a server's folder: from a signed manifest, from another server, or from a plan."""

import asyncio
from dataclasses import replace
from pathlib import Path

from atoll.node.models.files import looking_in
from atoll.node.models.module_config import is_module
from atoll.node.reporting.command_warnings import print_warning
from atoll.node.runtime.joining import address_to_join
from atoll.protocol.base.disk import temporary_folder
from atoll.protocol.membership.names import NameBook
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.signed_manifest import load_signed
from atoll.protocol.status.recruiting import install_command
from atoll.protocol.sync.files import files_beside
from atoll.protocol.watch.about import Recruiting
from atoll.protocol.watch.page_texts import PageTexts
from atoll.protocol.wire.address import Multiaddr, RunAddress, read_address
from atoll.protocol.wire.private_link import split_link

from .. import needs
from .context import Host
from .privacy import take_prepared_link


class PlanDoesNotFit(Exception):
    """The model does not fit the volunteers' machines. The plan, which has been printed, says what to change."""


def create_run(host: Host, public: Multiaddr) -> None:
    """Put the run into the folder, and choose the options that depend on it."""
    call = host.given.call
    folder = host.folder
    is_first_server = call.join is None and not folder.identity.exists()
    if call.manifest is not None:
        take_prepared_link(host, Path(call.manifest), is_trial=host.options.is_trial(public))
    if is_first_server:
        NameBook(folder.path).add({folder.peer_id(): "bootstrap"})  # `atoll run` sees a new run by it.
    if call.manifest is not None:
        _copy_manifest(host, Path(call.manifest))
    elif call.join is not None:
        _join(host, RunAddress.parse(address_to_join(call.join, folder.path)), public)
    else:
        from .planned_run import plan_and_sign  # A server that resumes does not load the planner.

        if not plan_and_sign(host, is_trial=host.options.is_trial(public)):
            raise PlanDoesNotFit

    manifest = load_signed(folder.manifest)
    # A further server fetches the initial weights from the other servers, and an own module has them in its files.
    if call.join is None and not folder.store_initial(manifest) and not is_module(manifest.model):
        print_warning(
            "this machine lacks the model's initial weights, so the server fetches them from the first nodes. "
            "Until it has them, it does not help with the rounds, which then take longer"
        )
    _choose_page_texts(host, manifest)
    host.settings.run_id = manifest.run_id.hex()
    folder.save(host.settings)
    host.options = host.options.over(host.settings.options)


def _copy_manifest(host: Host, source: Path) -> None:
    with looking_in(files_beside(source)):
        host.room.check(load_signed(source))
    host.folder.copy_manifest(source)


def _join(host: Host, address: RunAddress, public: Multiaddr) -> None:
    from ..second import copy_run

    def on_manifest(manifest: Manifest) -> None:
        with looking_in(host.folder.files):
            host.room.check(manifest)

    listen = host.options.listen_addresses
    # A router or a tunnel has had its own test, and does not lead to this port now.
    is_skipped = host.options.skip_check or host.options.upnp or host.options.has_tunnel
    is_tested = not is_skipped and Multiaddr.parse(listen[0], listen=True).port == public.port
    tested = listen if is_tested else None
    _, secret = split_link(read_address(host.given.call.join or ""))
    with temporary_folder("atoll-host-") as scratch:
        copying = copy_run(address, host.folder, scratch, tested, on_manifest, host.command_line.say, secret)
        peers = asyncio.run(copying)
    host.settings.options = replace(host.settings.options, peer=peers)


def _choose_page_texts(host: Host, manifest: Manifest) -> None:
    """Choose the defaults of ``--hardware`` and ``--install``. A further server shows what the others show."""
    settings = host.settings
    copied = PageTexts(host.folder.path, manifest, Recruiting()).shown
    if not is_module(manifest.model) and not copied.hardware:
        gpu = host.given.run.gpu
        on_gpu = None if gpu is None else gpu.lower() != "cpu"
        with looking_in(host.folder.files):
            settings.options = replace(settings.options, hardware=needs.node_hardware(manifest, on_gpu=on_gpu))
    install = None if copied.install else install_command()
    if install:  # It is stored, because a container has only a copy of this installation.
        settings.options = replace(settings.options, install=install.rpartition(" ")[2].strip("'"))
