"""Multiaddresses of peers, and the one-line run address that users copy and paste.

A run address has the form ``atoll:<run id>@<multiaddr>[,<multiaddr>…]``. The run id has 64 hex digits, and each
multiaddress names a bootstrap peer and ends with its peer id. The address needs no quoting in a shell. An
invitation is a run address with ``+<ticket>`` after the run id.
"""

import codecs
import ipaddress
import json
import os
import re
import string
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

import msgspec

from atoll.protocol.base.errors import AddressError, UsageError, why_unreadable
from atoll.protocol.base.printable import repair_text

from .identity import is_peer_id, public_key_of
from .ticket import Invitation, without_secrets
from .transport import PeerId

MAX_MULTIADDR = 256
"""The maximum length of a multiaddress in characters."""
MAX_PEERS = 16
"""The maximum number of multiaddresses in a run address."""
MAX_ADDRESS = 8192
SCHEME = "atoll:"

_PADDING = string.whitespace + "\xa0\ufeff\u200b\"'`<>“”„‘’«»"
"""What editors, shells and chat programs put around an address. None of it can be part of one."""
_MAX_FILE = 8 * MAX_ADDRESS
"""The bytes read from an address file, which exceed the longest address in any encoding."""
_HOSTS = ("ip4", "ip6", "dns4", "dns6", "dns")
_EXAMPLE = "/ip4/203.0.113.7/tcp/31337/p2p/12D3KooW…"
_MULTICAST = {"ip4": ipaddress.ip_network("224.0.0.0/4"), "ip6": ipaddress.ip_network("ff00::/8")}
_LABEL = re.compile(r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?")
"""One label of a host name. Underscores are excluded because the encoder for binary multiaddresses rejects them."""
_WITHOUT_VALUE = ("ws", "wss", "tls", "quic", "quic-v1", "p2p-circuit")
_TRANSPORTS = {
    ("tcp",),
    ("tcp", "ws"),
    ("tcp", "wss"),
    ("tcp", "tls", "ws"),
    ("udp", "quic"),
    ("udp", "quic-v1"),
}


@dataclass(frozen=True)
class Multiaddr:
    """A libp2p multiaddress, limited to the forms that atoll uses (docs/spec/records.md)."""

    host: str
    """``ip4``, ``ip6``, ``dns4``, ``dns6`` or ``dns``."""
    name: str
    """The IP address or host name."""
    port: int
    transport: tuple[str, ...]
    """The transport protocols, such as ``("tcp",)`` or ``("udp", "quic-v1")``."""
    relay: str | None = None
    """The relay's peer id, if the address goes through one (``/p2p/RELAY/p2p-circuit``)."""
    peer: PeerId | None = None
    """The id of the destination peer, if the address ends with one."""

    @property
    def loopback(self) -> bool:
        """Whether this is a loopback IP address, which only this machine can reach."""
        return self.name.startswith("127.") or self.name == "::1"

    @property
    def is_websocket(self) -> bool:
        return self.transport[-1] in ("ws", "wss")

    @classmethod
    def parse(cls, text: str, *, listen: bool = False) -> Multiaddr:
        """Parse a multiaddress.

        Args:
            text: The multiaddress.
            listen: Accept port 0 and the hosts 0.0.0.0 and ::, which can be listened on but not dialled.

        Raises:
            AddressError: The text is malformed. The message names the bad part.
        """
        where = f"multiaddress {text[:80]!r}"
        if not text.startswith("/"):
            raise AddressError(f"{where}: expected a slash at the beginning, as in {_EXAMPLE}")
        if len(text) > MAX_MULTIADDR:
            raise AddressError(f"{where}…: expected at most {MAX_MULTIADDR} characters, found {len(text)}")
        words = text[1:].split("/")
        host, name = words[0], words[1] if len(words) > 1 else ""
        if host not in _HOSTS:
            raise AddressError(f"{where}: expected {', '.join(_HOSTS[:-1])} or {_HOSTS[-1]} first, found {host!r}")
        _check_host(where, host, name, listen)

        transport: list[str] = []
        port = -1
        at = 2
        while at < len(words) and words[at] not in ("p2p", "ipfs", "p2p-circuit"):
            word = words[at]
            transport.append(word)
            at += 1
            if word in ("tcp", "udp"):
                port = _port(where, words[at] if at < len(words) else "", listen)
                at += 1
            elif word not in _WITHOUT_VALUE:
                raise AddressError(
                    f"{where}: {word!r} is not a transport that atoll knows (tcp, udp, quic-v1, ws, wss)"
                )
        if tuple(transport) not in _TRANSPORTS:
            known = "/tcp/PORT, /tcp/PORT/ws or /udp/PORT/quic-v1"
            raise AddressError(f"{where}: expected {known} after the host, found {'/' + '/'.join(transport)!r}")

        relay: str | None = None
        peer: str | None = None
        if at < len(words) and words[at] == "p2p":
            peer = _peer(where, words[at + 1] if at + 1 < len(words) else "")
            at += 2
        if at < len(words) and words[at] == "p2p-circuit":
            if peer is None:
                raise AddressError(f"{where}: expected the relay's /p2p/ID before /p2p-circuit")
            relay, peer = peer, None
            at += 1
            if at < len(words) and words[at] == "p2p":
                peer = _peer(where, words[at + 1] if at + 1 < len(words) else "")
                at += 2
        if at < len(words):
            raise AddressError(f"{where}: expected nothing after the peer id, found {'/'.join(words[at:])[:40]!r}")
        if peer is not None:
            try:
                public_key_of(peer)
            except ValueError as error:
                raise AddressError(f"{where}: peer id {peer[:60]!r}: {error}") from None
        return cls(host, name, port, tuple(transport), relay, None if peer is None else PeerId(peer))

    def __str__(self) -> str:
        first, *rest = self.transport
        text = f"/{self.host}/{self.name}/{first}/{self.port}" + "".join(f"/{word}" for word in rest)
        if self.relay is not None:
            text += f"/p2p/{self.relay}/p2p-circuit"
        return text if self.peer is None else f"{text}/p2p/{self.peer}"

    def at(self, peer: PeerId | None) -> Multiaddr:
        """Return this address with another destination peer id. Transports dial and announce it with None."""
        return Multiaddr(self.host, self.name, self.port, self.transport, self.relay, peer)


def _check_host(where: str, host: str, name: str, listen: bool) -> None:
    if host in ("ip4", "ip6"):
        kind = ipaddress.IPv4Address if host == "ip4" else ipaddress.IPv6Address
        try:
            ip = kind(name)
        except ValueError:
            raise AddressError(f"{where}: expected an IPv{host[2]} address, found {name!r}") from None
        if "%" in name:
            raise AddressError(f"{where}: expected an IPv6 address without a zone, found {name!r}")
        # Newer Pythons also call ::ffff:0.0.0.0 unspecified and ::ffff:224.0.0.1 multicast, so the bits decide.
        if int(ip) == 0 and not listen:
            raise AddressError(f"{where}: {name} means every interface of a machine; expected the address to dial")
        if ip in _MULTICAST[host]:
            raise AddressError(f"{where}: {name} is a multicast address; expected the address of one machine")
    elif len(name) > 253 or not all(_LABEL.fullmatch(label) for label in name.removesuffix(".").split(".")):
        raise AddressError(f"{where}: expected a host name, found {name!r}")


def _port(where: str, text: str, listen: bool) -> int:
    if re.fullmatch(r"0|[1-9][0-9]{0,4}", text) is None or int(text) > 65535:
        raise AddressError(f"{where}: expected a port (1 to 65535), found {text!r}")
    if text == "0" and not listen:
        raise AddressError(f"{where}: port 0 means any free port; expected the port to dial")
    return int(text)


def _peer(where: str, text: str) -> str:
    if not text:
        raise AddressError(f"{where}: expected a peer id after /p2p/")
    if not is_peer_id(text, any_key=True):
        raise AddressError(f"{where}: expected a peer id (12D3KooW…, 52 characters) after /p2p/, found {text[:60]!r}")
    return text


@dataclass(frozen=True)
class RunAddress:
    """A run id together with the bootstrap peers through which the run can be joined."""

    run_id: bytes
    """The 32-byte run id."""
    peers: tuple[str, ...]
    """The multiaddresses of the bootstrap peers, each ending in ``/p2p/ID``."""
    invitation: Invitation | None = field(repr=False)
    """The ticket and its secret, if the address is an invitation. ``str`` omits it; see :meth:`with_secret`."""

    def __init__(self, run_id: bytes, peers: list[str] | tuple[str, ...], invitation: Invitation | None = None) -> None:
        if len(run_id) != 32:
            raise AddressError(f"run address: expected a run id of 32 bytes, found {len(run_id)}")
        if not peers:
            raise AddressError(f"run address: expected at least one multiaddress, as in {_EXAMPLE}")
        found = []
        for text in peers:
            parsed = Multiaddr.parse(text)
            if parsed.peer is None:
                raise AddressError(
                    f"run address: expected the peer's id at the end of {text[:80]!r}, as in {_EXAMPLE}; without it "
                    "another machine could pose as the server"
                )
            found.append(str(parsed))
        distinct = tuple(dict.fromkeys(found))
        if len(distinct) > MAX_PEERS:
            raise AddressError(f"run address: expected at most {MAX_PEERS} multiaddresses, found {len(distinct)}")
        object.__setattr__(self, "run_id", run_id)
        object.__setattr__(self, "peers", distinct)
        object.__setattr__(self, "invitation", invitation)

    @classmethod
    def parse(cls, text: str) -> RunAddress:
        """Parse a run address or an invitation, ignoring the punctuation that :func:`trim_address` removes.

        Raises:
            AddressError: The text is malformed. The message names the bad part.
        """
        text = trim_address(text)
        form = f"{SCHEME}<run id>@<multiaddress>"
        if not text:
            raise AddressError(f"run address: expected {form}, found nothing")
        if len(text) > MAX_ADDRESS:
            raise AddressError(f"run address: expected at most {MAX_ADDRESS} characters, found {len(text)}")
        if text.startswith("/"):
            raise AddressError(
                f"run address: {text[:60]!r} is a multiaddress; expected {form}, as atoll bootstrap prints it"
            )
        if is_page_url(text):
            raise AddressError(f"run address: expected {form} or an invitation here, found a URL")
        if not text.startswith(SCHEME):
            raise AddressError(
                f"run address: expected it to begin with {SCHEME!r}, found {without_secrets(text)[:40]!r}; use the "
                "URL of the run's page with its http:// or https://, the address that atoll bootstrap prints, or @FILE"
            )
        run, at, rest = text[len(SCHEME) :].partition("@")
        if not at:
            raise AddressError(f"run address: expected {form}; there is no '@' after the run id: is it cut short?")
        run, plus, token = run.partition("+")
        if re.fullmatch(r"[0-9a-fA-F]{64}", run) is None:
            found = f"{len(run)} characters" if len(run) != 64 else repr(run)
            raise AddressError(f"run address: expected a run id of 64 hex digits before '@', found {found}")
        invitation = Invitation.parse(token) if plus else None
        return cls(bytes.fromhex(run), [part.strip() for part in rest.split(",")], invitation)

    def __str__(self) -> str:
        return f"{SCHEME}{self.run_id.hex()}@{','.join(self.peers)}"

    def with_secret(self) -> str:
        """Return the text that :meth:`parse` reads, including any ticket's secret. Never log it."""
        return str(self) if self.invitation is None else str(self).replace("@", f"+{self.invitation.token()}@", 1)

    def with_peers(self, more: Iterable[str]) -> RunAddress:
        """Return this address with further multiaddresses at its end, as many as fit."""
        return RunAddress(self.run_id, list(dict.fromkeys([*self.peers, *more]))[:MAX_PEERS], self.invitation)

    @property
    def peer_ids(self) -> tuple[PeerId, ...]:
        """The ids of the bootstrap peers, without duplicates."""
        ids = (Multiaddr.parse(text).peer for text in self.peers)
        return tuple(dict.fromkeys(peer for peer in ids if peer is not None))


class PageAddress(msgspec.Struct, frozen=True):
    """The answer of a web page to ``/api/address``."""

    address: str | None
    """The run address, with any valid invitation that the organiser publishes. A closed run may give none."""
    admit: str
    """The run's ``access.admit``."""
    listener: str | None = None
    """``/tcp/PORT/p2p/ID`` of the server that serves the page. Its own network reaches it there, at the page's host."""
    phase: int = 0
    """The number of the run's newest phase. It rises when a run that has ended is extended."""
    succession: str | None = None
    """The text of the :class:`.succession.Succession` by which the run follows earlier ones."""


def is_page_url(text: str) -> bool:
    """Return whether a trimmed address is the URL of a web page."""
    return text.lower().startswith(("http://", "https://"))


def peer_of(text: str) -> PeerId:
    """Return the peer id at the end of a bootstrap peer's multiaddress."""
    return PeerId(text.rpartition("/p2p/")[2])


@lru_cache(maxsize=512)
def is_multiaddr(text: str) -> bool:
    """Return whether ``text`` is a multiaddress that a peer can dial."""
    try:
        Multiaddr.parse(text)
    except AddressError:
        return False
    return True


def listen_addresses(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the multiaddresses for values of ``--listen``: ``PORT``, ``IP:PORT``, ``[IPV6]:PORT`` or multiaddresses.

    A port alone means all interfaces, on both IP versions. Raises :class:`AddressError` for a malformed short form.
    """
    return tuple(dict.fromkeys(address for text in texts for address in _expand(text, listen=True)))


def announce_addresses(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the multiaddresses for values of ``--announce``: ``HOST:PORT``, ``[IPV6]:PORT`` or multiaddresses.

    Raises :class:`AddressError` for a malformed short form.
    """
    return tuple(address for text in texts for address in _expand(text, listen=False))


def _expand(text: str, *, listen: bool) -> list[str]:
    text = trim_address(text)
    if text.startswith("/"):
        return [text]
    where = f"{'--listen' if listen else '--announce'} {text[:80]!r}"
    found = re.fullmatch(r"(?:(?:\[([^\]]+)\]|([^:/]*)):)?([0-9]{1,9})", text)
    ip6, name, port = found.groups() if found else ("", "", "")
    if ip6:
        hosts = [("ip6", ip6)]
    elif name and (re.fullmatch("[0-9.]+", name) or (name.lower() == "localhost" and listen)):
        hosts = [("ip4", name.lower().replace("localhost", "127.0.0.1"))]
    elif name and not listen:
        hosts = [("dns", name)]
    elif port and not name and listen:
        hosts = [("ip4", "0.0.0.0"), ("ip6", "::")]
    else:
        examples = "31337, 0.0.0.0:31337, [::]:31337" if listen else "run.example.org:31337, [2001:db8::7]:31337"
        form = "PORT or IP:PORT" if listen else "HOST:PORT"
        raise AddressError(f"{where}: expected {form}, such as {examples}, or a multiaddress")
    for host, name in hosts:
        _check_host(where, host, name, listen)
    return [f"/{host}/{name}/tcp/{_port(where, port, listen)}" for host, name in hosts]


def trim_address(text: str) -> str:
    """Remove whitespace, a byte-order mark, quotes, backticks, ``<>`` and a trailing period from a pasted address."""
    return repair_text(text).strip().lstrip(_PADDING).rstrip(_PADDING + ".")


def read_address_file(path: Path) -> str:
    """Return the trimmed text of an address file in UTF-8, UTF-16 or UTF-32, with or without a byte-order mark.

    Only the start of a huge file is read, which is enough for :meth:`RunAddress.parse` to reject it.

    Raises:
        OSError: The file cannot be read.
        UnicodeDecodeError: The file is not text.
    """
    with path.open("rb") as file:
        data = file.read(_MAX_FILE)
    decoder = codecs.getincrementaldecoder(json.detect_encoding(data))()
    return trim_address(decoder.decode(data, final=len(data) < _MAX_FILE))


def read_address(text: str) -> str:
    """Return the run address in ``text``, or in the file that ``@FILE`` names, without surrounding punctuation.

    A URL is returned as it is. :mod:`atoll.node.runtime.joining` resolves it.

    Raises:
        UsageError: The file is unreadable or holds no single address, or ``text`` is a file name without ``@``.
    """
    trimmed = trim_address(text)
    if trimmed.startswith("@") and not (text.startswith("@") and os.path.lexists(text[1:])):
        text = trimmed
    if not text.startswith("@"):
        if "@" not in text and os.path.isfile(text):
            if Path(text).suffix == ".toml":
                raise UsageError(
                    f"{text} looks like a manifest, but a run address is needed; use the one that `atoll bootstrap` "
                    "printed for the run's organiser"
                )
            raise UsageError(f"{text} is a file; write @{text} to read the run address from it")
        return trimmed
    path = Path(text[1:])
    wanted = (
        "@FILE reads the run address that `atoll bootstrap --address-file` wrote, or you can give the atoll:… address"
    )
    if not text[1:]:
        raise UsageError(f"there is no file name after the @; {wanted}")

    try:
        content = read_address_file(path).split()
    except OSError as error:
        raise UsageError(f"{why_unreadable(path, error)}; {wanted}") from None
    except UnicodeDecodeError:
        raise UsageError(f"{path} is not a text file; {wanted}") from None
    if len(content) != 1:
        found = f"found {len(content)} words" if content else "it is empty"
        raise UsageError(f"{path} should hold one run address and nothing else; {found}; {wanted}")
    return content[0]
