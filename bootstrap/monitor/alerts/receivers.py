"""Reads the URLs of ``--notify``, and sends messages to them through Apprise.

A URL holds a token or a password, so no error, warning or log quotes it. A receiver is named by its number and service.
"""

import contextlib
import json
import logging
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import parse_qs, urlsplit

from atoll.protocol.base.errors import NetworkError, UsageError, why_unreadable
from atoll.protocol.base.retry import RetryDelay

from .login_limit import limited_logins
from .messages import Message

if TYPE_CHECKING:
    from apprise import AppriseAsset

MAX_RECEIVERS = 16
MAX_FILE = 1 << 16
TIMEOUT = 60.0
RETRY_AFTER = (5.0, 1800.0)
"""The pause between attempts doubles from the first number of seconds to the second."""
GIVE_UP_AFTER = 86_400.0
"""The seconds after which a message is no longer repeated."""
BACKLOG = 20
"""The most messages that wait for one receiver. Older ones are dropped."""
_EXAMPLES = "give one such as ntfys://ntfy.sh/TOPIC or the webhook URL of a Discord or Slack channel, or @FILE"


def read_urls(values: Iterable[str]) -> list[str]:
    """Return the URLs in the values of ``--notify``. ``@FILE`` stands for a file with one on each line.

    Raises:
        UsageError: A file is unusable, or there are too many URLs.
    """
    urls: list[str] = []
    for value in map(str.strip, values):
        if value.startswith("@"):
            urls += _lines_of(Path(value[1:]).expanduser())
        elif value.lower() != "off":
            urls.append(value)
    urls = list(dict.fromkeys(urls))
    if len(urls) > MAX_RECEIVERS:
        raise UsageError(f"--notify takes at most {MAX_RECEIVERS} URLs, found {len(urls):,}")
    return urls


def _lines_of(path: Path) -> list[str]:
    if ":/" in str(path):
        raise UsageError("--notify takes a URL without an @ before it, or @FILE")
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE + 1)
        if len(data) > MAX_FILE:
            raise UsageError(f"--notify: {path} is too large for a list of URLs; write one on each line")
        text = data.decode(json.detect_encoding(data))
    except OSError as error:
        raise UsageError(f"--notify: {why_unreadable(path, error)}") from None
    except UnicodeDecodeError:
        raise UsageError(f"--notify: {path} is not a text file; write one URL on each line") from None
    lines = [line.strip().strip("\"'") for line in text.splitlines()]
    urls = [line for line in lines if line and not line.startswith("#")]
    if not urls:
        raise UsageError(f"--notify: {path} holds no URL; write one on each line")
    return urls


class Receiver:
    """One URL of ``--notify``.

    Raises:
        UsageError: Apprise knows no such service, or the URL lacks something that the service needs.
    """

    def __init__(self, url: str, number: int) -> None:
        import apprise

        logging.getLogger("apprise").propagate = False  # Its messages can quote a URL.
        # Without a mask, messages carry no link to Apprise's logo.
        asset = apprise.AppriseAsset(app_id="atoll", app_desc="atoll", app_url="", image_url_mask="", image_url_logo="")
        self._apprise = apprise.Apprise(asset=asset)
        service = None
        if url.isprintable() and " " not in url:
            with contextlib.suppress(ValueError):
                service = self._apprise.instantiate(url, asset) or _webhook(url, asset)
        if service is None:
            raise UsageError(
                f"URL {number} of --notify is incomplete, or specifies no service that Apprise knows; {_EXAMPLES}"
            )
        _adjust(service, url)
        self._apprise.add(service)
        self.name = f"receiver {number} ({service.service_name})"

    def send(self, message: Message) -> None:
        """Send a message now. Raises :class:`NetworkError` if it was not accepted."""
        with limited_logins() as refusals:
            result = self._apprise.notify(
                message.body, message.title, message.tone, body_format="text", timeout=TIMEOUT
            )
        if result:
            return
        if refusals:
            raise NetworkError(f"{self.name} of --notify cannot be reached: {refusals[0]}")
        # Apprise's own messages can quote parts of the URL.
        status = re.search(r"error=(\d{3})\b", " ".join(entry.message for entry in result.logs()))
        cause = f"answered HTTP {status[1]}" if status else "cannot be reached, or has refused the message"
        raise NetworkError(f"{self.name} of --notify {cause}; check its URL and the network")


def _adjust(service: Any, url: str) -> None:
    """Let a service split long messages, and keep the thread that a webhook URL of Discord names."""
    from apprise import OverflowMode

    if service.overflow_mode == OverflowMode.UPSTREAM:
        service.overflow_mode = OverflowMode.SPLIT
    # Apprise reads only its own spelling, `thread`.
    threads = parse_qs(url.partition("?")[2]).get("thread_id")
    if threads and service.service_name == "Discord":
        service.thread_id = threads[0]


def _webhook(url: str, asset: AppriseAsset) -> Any:
    """Return a service that posts JSON to an ordinary web address, or None for any other URL."""
    from apprise import Apprise

    parts = urlsplit(url)
    scheme = {"http": "json", "https": "jsons"}.get(parts.scheme)
    service: Any = None if scheme is None else Apprise.instantiate(f"{scheme}://{parts.netloc}", asset)
    if service is not None:  # Apprise would read the rest as its own settings, and change it.
        service.fullpath = parts._replace(scheme="", netloc="", fragment="").geturl()
    return service


def open_receivers(urls: Sequence[str]) -> list[Receiver]:
    """Return a receiver for each URL, without contacting any. Raises :class:`UsageError` if one is invalid."""
    return [Receiver(url, number) for number, url in enumerate(urls, 1)]


class _Queued(NamedTuple):
    message: Message
    expires: float


class Outbox:
    """Sends messages to one receiver, from a thread of its own, so that its failures delay nothing else.

    A message that fails is repeated, and never holds back a later one.

    Args:
        receiver: Where they go.
        warn: Tells the organiser, once for each outage, that the receiver fails.
    """

    def __init__(self, receiver: Receiver, warn: Callable[[str], None]) -> None:
        self._receiver = receiver
        self._warn = warn
        self._arrivals: SimpleQueue[Message] = SimpleQueue()
        self._waiting: deque[_Queued] = deque(maxlen=BACKLOG)
        self._is_failing = False
        threading.Thread(target=self._work, name="notify", daemon=True).start()

    def put(self, message: Message) -> None:
        """Queue a message without blocking."""
        self._arrivals.put(message)

    def _work(self) -> None:
        delay = RetryDelay(*RETRY_AFTER)
        while True:
            seconds = delay.next()
            self._collect(seconds if self._waiting else None)
            self._send_waiting()
            if not self._waiting:
                delay.reset()

    def _collect(self, timeout: float | None) -> None:
        """Wait for a new message, and take all that have arrived."""
        with contextlib.suppress(Empty):
            message = self._arrivals.get(timeout=timeout)
            while True:
                self._waiting.append(_Queued(message, time.monotonic() + GIVE_UP_AFTER))
                message = self._arrivals.get_nowait()

    def _send_waiting(self) -> None:
        """Try each waiting message once, the oldest first."""
        failed: list[_Queued] = []
        for queued in self._waiting:
            if not self._try(queued.message):
                failed.append(queued)
                continue
            # The receiver works. Either it has just come back, or it rejects the earlier messages themselves.
            for earlier in failed:
                if not self._try(earlier.message):
                    self._warn(f'{self._receiver.name} of --notify rejects "{earlier.message.title}", so it is dropped')
            failed.clear()
            self._is_failing = False
        self._waiting.clear()
        self._waiting.extend(queued for queued in failed if time.monotonic() < queued.expires)

    def _try(self, message: Message) -> bool:
        try:
            self._receiver.send(message)
        except NetworkError as error:
            if not self._is_failing:
                self._warn(f"{error}. The server tries again")
            self._is_failing = True
            return False
        return True
