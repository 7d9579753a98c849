"""Keeps all of a user's atoll processes from repeating a password that their proxy has refused.

A directory locks an account after five to ten failed logins. Whatever sends a proxy's password therefore does so within
:meth:`ProxyLogin.attempt`. Attempts take turns, so that only the first of several meets a refusal. That is noted in a
file, which child processes and later starts read too.

The file recognises a refused password by three bytes of a slow, salted hash. Nothing is stored about one that works.
"""

import asyncio
import base64
import contextlib
import functools
import hashlib
import os
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import unquote_to_bytes, urlsplit

import msgspec

from .disk import replace_file
from .errors import PeerUnreachable, StateError
from .file_lock import LockHeld, take_lock
from .state_folder import state_home

VARIABLES = ("http_proxy", "https_proxy", "all_proxy")
LOGIN_STATUSES = (401, 407)
"""The answers to ``CONNECT`` that refuse a login. tinyproxy answers a wrong password with 401."""
RETRY_AFTER = 1800.0
"""Seconds for which a refused password is not sent again."""
PATIENCE = 5.0
"""Seconds after which an unanswered attempt lets one more begin. A proxy is that slow when its target is down."""
_POLL_EVERY = 0.02
_HASH_ROUNDS = 100_000
_MARK_BYTES = 3


class LoginRefused(PeerUnreachable):
    """The proxy does not accept the user name and password. Repeating them can lock the account."""


class _Refusal(msgspec.Struct, frozen=True):
    at: float
    """The Unix time."""
    answer: str
    salt: bytes
    mark: bytes


_unsaved: dict[ProxyLogin, _Refusal] = {}
"""The refusals that could not be written, for example to a full disk."""


@dataclass(frozen=True)
class ProxyLogin:
    """An account at a proxy, with a password. The port is no part of it, because a proxy's ports share the accounts."""

    host: str
    user: bytes = field(repr=False)
    password: bytes = field(repr=False)

    @staticmethod
    def of(proxy_url: str) -> ProxyLogin | None:
        """Return the login in a proxy's URL, or None if it has none or is malformed."""
        try:
            url = urlsplit(with_scheme(proxy_url))
        except ValueError:
            return None
        if url.username is None or not url.hostname:
            return None
        user, password = (unquote_to_bytes(os.fsencode(part)) for part in (url.username, url.password or ""))
        return ProxyLogin(url.hostname, user, password)

    @property
    def basic(self) -> bytes:
        """The login as HTTP's Basic authentication sends it."""
        return base64.b64encode(self.user + b":" + self.password)

    @contextlib.contextmanager
    def attempt(self) -> Iterator[None]:
        """Wait for the turn to send the password. End the block as soon as the proxy has answered.

        If it has refused, call :meth:`refused` within the block.

        Raises:
            LoginRefused: The proxy has recently refused this password, so it must not be sent.
        """
        with contextlib.ExitStack() as turn:
            for pause in self._wait_for_turn(turn):
                time.sleep(pause)
            yield

    @contextlib.asynccontextmanager
    async def attempt_async(self) -> AsyncIterator[None]:
        """Like :meth:`attempt`, for an event loop."""
        with contextlib.ExitStack() as turn:
            for pause in self._wait_for_turn(turn):
                await asyncio.sleep(pause)
            yield

    def refused(self, answer: str) -> LoginRefused:
        """Note that the proxy has refused the login with ``answer``, such as "HTTP 407". Return the error to raise."""
        salt = os.urandom(16)
        refusal = _Refusal(time.time(), answer, salt, _mark(self.password, salt))
        try:
            file = self._file()
            refusals = [*filter(_is_recent, _read(file)), refusal]
            replace_file(file, msgspec.json.encode(refusals))
        except OSError:
            _unsaved[self] = refusal
        return self._error(refusal)

    def _wait_for_turn(self, turn: contextlib.ExitStack) -> Iterator[float]:
        """Yield the seconds to sleep until ``turn`` holds a lock. Raises :class:`LoginRefused`."""
        start = time.monotonic()
        self._check()
        while not self._take_lock(turn, choices=1 + int((time.monotonic() - start) / PATIENCE)):
            yield _POLL_EVERY
        self._check()

    def _take_lock(self, turn: contextlib.ExitStack, choices: int) -> bool:
        """Try the account's first ``choices`` locks, and return whether the attempt may begin."""
        for number in range(choices):
            try:
                turn.callback(take_lock(self._file().with_suffix(f".{number}.lock")).release)
            except LockHeld:
                continue
            except OSError:  # A disk that cannot be written must not cut the machine off.
                pass
            return True
        return False

    def _check(self) -> None:
        refusals = [_unsaved[self]] if self in _unsaved else []
        with contextlib.suppress(OSError):
            refusals += _read(self._file())
        for refusal in filter(_is_recent, refusals):
            if refusal.mark == _mark(self.password, refusal.salt):
                raise self._error(refusal)

    def _file(self) -> Path:
        """Return the file with the account's refusals. Raises :class:`OSError`."""
        account = hashlib.sha256(os.fsencode(self.host) + b"\0" + self.user).hexdigest()[:12]
        return _folder() / f"{account}.json"

    def _error(self, refusal: _Refusal) -> LoginRefused:
        variables = sorted(name for name, url in proxies().items() if ProxyLogin.of(url) == self)
        proxy = f"the proxy in {' and '.join(variables)}" if variables else "the proxy"
        next_try = time.strftime("%H:%M", time.localtime(refusal.at + RETRY_AFTER))
        message = (
            f"{proxy} has refused the user name and password ({refusal.answer}). To avoid locking the account, atoll "
            f"does not send them again before {next_try}. Correct them in the proxy's URL and restart atoll, which "
            "tries new ones at once"
        )
        if self not in _unsaved:
            with contextlib.suppress(OSError):
                message += f". To try the same ones now, delete {self._file()}"
        return LoginRefused(message)


def proxies() -> dict[str, str]:
    """Return the proxy variables that are set, in upper or lower case."""
    return {name: value for name, value in os.environ.items() if name.lower() in VARIABLES and value}


def with_scheme(proxy_url: str) -> str:
    return proxy_url if "://" in proxy_url else f"http://{proxy_url}"


def refuses_login(status: int, headers: Mapping[str, str]) -> bool:
    """Return whether the answer to a plain http request is the proxy's refusal. A 401 is usually the server's."""
    is_from_proxy = "Proxy-Authenticate" in headers or headers.get("Server", "").startswith("tinyproxy")
    return status == 407 or (status == 401 and is_from_proxy)


def _folder() -> Path:
    """Return a private folder that does not depend on ``--state``. Raises :class:`OSError`."""
    with contextlib.suppress(OSError, StateError):
        folder = state_home() / "proxy"
        folder.mkdir(0o700, parents=True, exist_ok=True)
        if os.access(folder, os.W_OK):
            return folder
    # A container's user often has no home.
    folder = Path(tempfile.gettempdir(), f"atoll-proxy-{os.getuid()}")
    folder.mkdir(0o700, exist_ok=True)
    if folder.lstat().st_uid != os.getuid():
        raise PermissionError(f"{folder} belongs to another user")
    return folder


def _read(file: Path) -> list[_Refusal]:
    try:
        return msgspec.json.decode(file.read_bytes(), type=list[_Refusal])
    except OSError, ValueError, msgspec.DecodeError:
        return []


def _is_recent(refusal: _Refusal) -> bool:
    return abs(time.time() - refusal.at) < RETRY_AFTER  # The clock may have been set back since.


@functools.lru_cache(maxsize=32)
def _mark(password: bytes, salt: bytes) -> bytes:
    return hashlib.pbkdf2_hmac("sha256", password, salt, _HASH_ROUNDS, _MARK_BYTES)
