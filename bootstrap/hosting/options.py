"""The options of ``atoll host``, grouped by what becomes of them. ``atoll host --help`` describes each.

A field has the name of its parameter, which is also its key in ``host.json``. None means that the option was not given,
so that a remembered value applies, or else the default of the command that receives it. Paths are absolute strings.
"""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, Self, get_type_hints

import msgspec

from atoll.node.data.paths import absolute
from atoll.organiser.data.sources import split_weights
from atoll.organiser.planning.traffic_budget import TrafficBudget
from atoll.protocol.libp2p.daemon.proxied import TRUSTED_PROXIES
from atoll.protocol.status.options import EVERYWHERE, LOOPBACK, WatchOptions, parse_endpoint
from atoll.protocol.sync.locations import SCHEME
from atoll.protocol.watch.about import Recruiting
from atoll.protocol.wire.address import Multiaddr, listen_addresses, read_address

from . import HTTP_PORT, PORT


@dataclass(frozen=True, kw_only=True)
class OptionGroup:
    """Converts options from and to the values by name that command lines and ``host.json`` hold."""

    @classmethod
    def names(cls) -> set[str]:
        return {field.name for field in fields(cls)}

    @classmethod
    def pick(cls, values: Mapping[str, Any]) -> Self:
        """Return the group with those of the values that belong to it."""
        return cls(**{name: values[name] for name in cls.names() & values.keys()})

    @classmethod
    def accepts(cls, name: str, value: object) -> bool:
        """Return whether a stored value, which a person may have edited, has the form of an option of this group."""
        try:
            msgspec.convert(value, get_type_hints(cls)[name])
        except KeyError, msgspec.ValidationError, UnicodeError:
            return False
        items = value if isinstance(value, list) else [value]
        return not any("\0" in str(item) for item in items)

    def by_name(self) -> dict[str, Any]:
        """Return the options that have a value."""
        return {name: value for name, value in vars(self).items() if value is not None}

    def over(self, earlier: Self) -> Self:
        """Return these options, with the values of ``earlier`` where they have none."""
        return self.pick(earlier.by_name() | self.by_name())

    @property
    def is_empty(self) -> bool:
        return not self.by_name()


@dataclass(frozen=True, kw_only=True)
class CallOptions(OptionGroup):
    """What applies to one call, and stays out of ``host.json``."""

    state: str | None = None
    manifest: str | None = None
    join: str | None = None
    after: str | None = None
    service: str | None = None
    json: bool | None = None
    verbose: bool | None = None
    notify_test: bool | None = None
    notify: list[str] | None = None
    """The URLs are secret, so they get a private file and stay out of further command lines."""
    prompts: str | None = None
    """The observer keeps the prompts in its own folder."""


@dataclass(frozen=True, kw_only=True)
class DateOptions(OptionGroup):
    """The end of a run. A restart can change only this part of a plan, and the expected hours."""

    days: float | None = None
    until: str | None = None


@dataclass(frozen=True, kw_only=True)
class PlanArguments(DateOptions):
    """The run's name and the arguments of ``atoll plan`` as they were typed, which ``host.json`` stores as ``planned``.

    A restart compares its arguments with these, and advice repeats them. They have no defaults and nothing derived:
    the planner reads them by name into a draft, as it reads a command line.
    """

    name: str | None = None
    expected_hours: str | None = None
    audit: bool | None = None

    # The model
    preset: str | None = None
    model: str | None = None
    init_from: str | None = None
    from_scratch: bool | None = None
    context: int | None = None
    lora: int | None = None
    base_dtype: str | None = None
    tokenizer: str | None = None

    # The data
    data: list[str] | None = None
    val_data: list[str] | None = None
    text_field: str | None = None
    columns: str | None = None
    chat_template: str | None = None
    loss_on: str | None = None
    rehearse: str | None = None
    tokens: int | None = None
    epochs: float | None = None

    # The volunteers' machines
    nodes: int | None = None
    gpu: str | None = None
    gpus: int | None = None
    gpu_memory: str | None = None
    tflops: float | None = None
    mfu: float | None = None
    benchmark: str | None = None
    step_time: str | None = None
    ram: str | None = None
    up: str | None = None
    down: str | None = None
    rtt: str | None = None
    relayed: float | None = None
    open_ports: bool | None = None
    mtbf: str | None = None
    downtime: str | None = None
    machines: str | None = None
    plot: str | None = None

    # Settings that the planner must keep
    optimizer: str | None = None
    lr: float | None = None
    batch: int | None = None
    inner_steps: int | None = None
    fragments: int | None = None
    overlap: int | None = None
    codec: str | None = None
    max_group: int | None = None
    quorum: int | None = None
    stages: int | None = None
    admit: str | None = None
    settings: list[str] | None = None

    @property
    def date(self) -> DateOptions:
        return DateOptions(days=self.days, until=self.until)


@dataclass(frozen=True, kw_only=True)
class BootstrapOptions(OptionGroup):
    """What is remembered, and passed on to ``atoll bootstrap``."""

    listen: list[str] | None = None
    announce: list[str] | None = None
    upnp: bool | None = None
    trusted_proxies: int | None = None
    peer: list[str] | None = None
    address_file: str | None = None
    relay_rate: str | None = None
    max_upload: str | None = None
    max_download: str | None = None
    helper: bool | None = None

    # The archive
    archive_size: str | None = None
    delegation: str | None = None
    anchor_every: int | None = None

    # The web page
    http: str | None = None
    description: str | None = None
    contact: str | None = None
    hardware: str | None = None
    install: str | None = None
    invitation: str | None = None

    @property
    def listen_or_default(self) -> list[str]:
        return self.listen or [str(PORT)]

    @property
    def listen_addresses(self) -> tuple[str, ...]:
        return listen_addresses(self.listen_or_default)

    @property
    def http_or_default(self) -> str:
        return f"{EVERYWHERE}:{HTTP_PORT}" if self.http is None else self.http

    @property
    def proxies_or_default(self) -> int:
        return TRUSTED_PROXIES if self.trusted_proxies is None else self.trusted_proxies

    @property
    def public_page_port(self) -> int | None:
        """The page's port, if other machines can connect to it."""
        http = self.http_or_default
        return parse_endpoint(http)[1] if WatchOptions(http).is_page_public else None

    @property
    def recruiting(self) -> Recruiting:
        return Recruiting(
            description=self.description,
            contact=self.contact,
            hardware=self.hardware,
            install=self.install,
            invitation=self.invitation,
        )


@dataclass(frozen=True, kw_only=True)
class ObserverOptions(OptionGroup):
    """What is remembered, and passed on to ``atoll observe``."""

    device: str | None = None
    threads: int | None = None
    every: int | None = None
    max_tokens: int | None = None
    data_cache: float | None = None
    tensorboard: str | None = None
    wandb: str | None = None
    on_checkpoint: str | None = None
    on_checkpoint_every: int | None = None
    on_checkpoint_timeout: float | None = None
    publish: str | None = None
    publish_every: float | None = None
    publish_keep: int | None = None
    publish_private: bool | None = None
    license: str | None = None

    @property
    def export_count(self) -> int:
        """The number of jobs for which the observer exports the model."""
        return len([job for job in (self.on_checkpoint, self.publish) if job])

    def without_publishing(self) -> Self:
        return replace(self, publish=None, publish_every=None, publish_keep=None, publish_private=None)


@dataclass(frozen=True, kw_only=True)
class ServerOptions(BootstrapOptions, ObserverOptions):
    """All that is remembered. The fields that are declared here are passed on to no other command."""

    public_name: str | None = None
    key: str | None = None
    observer: bool | None = None
    skip_check: bool | None = None
    pause_on_divergence: bool | None = None
    auto_tune: bool | None = None
    volunteer_traffic: str | None = None
    server_traffic: str | None = None
    data: list[str] | None = None
    """This server's copy of the data, if the run is from elsewhere or its data has moved."""

    @property
    def has_tunnel(self) -> bool:
        """Whether the public name is the URL of a tunnel or reverse proxy, which carries the page and the peers."""
        return "://" in (self.public_name or "")

    def is_trial(self, public: Multiaddr) -> bool:
        """Return whether a server with this address is meant only for this machine, where its organiser tries a run."""
        is_local = public.loopback or public.name.lower() == "localhost"
        return is_local and not (self.has_tunnel or self.upnp or self.announce)

    def as_served(self, public: Multiaddr) -> Self:
        """Return the options with which the server listens. A trial uses loopback wherever they name no interface.

        They are not remembered, because a trial may get a public name later.
        """
        if not self.is_trial(public):
            return self
        host = {"ip4": public.name, "ip6": f"[{public.name}]"}.get(public.host, LOOPBACK)
        listen = [re.sub(r"^:?(?=\d+$)", f"{host}:", text.strip()) for text in self.listen_or_default]
        return replace(self, listen=listen, http=self.http_or_default.replace(EVERYWHERE, host))

    @property
    def is_named_by_router(self) -> bool:
        """Whether the server publishes the router's outside address, which can change while it runs."""
        return bool(self.upnp) and not (self.public_name or self.announce)

    @property
    def traffic_budget(self) -> TrafficBudget:
        """Raises :class:`UsageError`."""
        return TrafficBudget.read(self.volunteer_traffic, self.server_traffic)

    @property
    def traffic_words(self) -> list[str]:
        """The options that give ``atoll plan ADDRESS`` and ``atoll run tune`` these budgets."""
        budgets = {"--volunteer-traffic": self.volunteer_traffic, "--server-traffic": self.server_traffic}
        return [f"{flag}={size}" for flag, size in budgets.items() if size is not None]


@dataclass(frozen=True)
class HostOptions:
    """What the user has given to one call, on the command line or in variables."""

    call: CallOptions
    run: PlanArguments
    server: ServerOptions

    @classmethod
    def read(cls, values: Mapping[str, Any]) -> HostOptions:
        """Sort the given options into their groups, in a form that does not depend on the working directory."""
        ungrouped = values.keys() - CallOptions.names() - PlanArguments.names() - ServerOptions.names()
        assert not ungrouped, f"{sorted(ungrouped)} need a field in {__name__}"

        run = PlanArguments.pick(values)
        if run.data is not None:
            run = replace(run, data=_absolute_sources(run.data))
        if run.val_data is not None:
            run = replace(run, val_data=absolute(run.val_data))
        if run.tokenizer is not None and os.path.isdir(run.tokenizer):
            run = replace(run, tokenizer=os.path.abspath(run.tokenizer))

        # Only the state folder shows whether --data names the server's copy.
        server = replace(ServerOptions.pick(values), data=None)
        if server.invitation:
            server = replace(server, invitation=read_address(server.invitation))
        return cls(CallOptions.pick(values), run, server)

    def without_receivers(self) -> dict[str, Any]:
        """Return the values by name that repeat this call, once the URLs of ``--notify`` are stored."""
        call = replace(self.call, notify=None)
        return call.by_name() | self.run.by_name() | self.server.by_name()


def local_paths(data: Sequence[str] | None) -> list[str]:
    """Return the paths in the values of ``--data`` that are not on the Hub, without their weights."""
    paths, _ = split_weights(data or ())
    return [path for path in paths if not path.startswith(SCHEME)]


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
