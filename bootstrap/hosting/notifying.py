"""Keeps the URLs of ``atoll host --notify`` in a private file, and implements ``--notify-test``."""

from collections.abc import Sequence

from atoll.bootstrap.monitor.alerts.messages import Message
from atoll.bootstrap.monitor.alerts.receivers import open_receivers, read_urls
from atoll.protocol.base.errors import NetworkError, UsageError

from .folder import HostFolder

TEST = Message("atoll: Test", "This address works. The server writes when the run needs you, and once a day.")


def checked_urls(values: Sequence[str]) -> list[str]:
    """Return the URLs in the values of ``--notify``. Raises :class:`UsageError` if one is invalid."""
    urls = read_urls(values)
    open_receivers(urls)
    return urls


def keep_urls(folder: HostFolder, urls: Sequence[str]) -> None:
    """Replace the stored URLs."""
    if urls or folder.receivers.exists():
        folder.write(folder.receivers.name, "".join(f"{url}\n" for url in urls))


def stored_values(folder: HostFolder) -> list[str]:
    """Return values of ``--notify`` that stand for the stored URLs, and hold no secret."""
    has_urls = folder.receivers.is_file() and folder.receivers.stat().st_size > 0
    return [f"@{folder.receivers}"] if has_urls else []


def send_test(folder: HostFolder, values: Sequence[str] | None) -> list[str]:
    """Send one message to the given URLs, or else to the stored ones, and return the names of the receivers.

    Raises:
        UsageError: There is no URL, or one is invalid.
        NetworkError: A receiver has not accepted the message. The others have been tried.
    """
    receivers = open_receivers(read_urls(stored_values(folder) if values is None else values))
    if not receivers:
        raise UsageError(f"the server in {folder.path} notifies nobody; add --notify URL")
    failures = []
    for receiver in receivers:
        try:
            receiver.send(TEST)
        except NetworkError as error:
            failures.append(str(error))
    if failures:
        raise NetworkError("; ".join(failures))
    return [receiver.name for receiver in receivers]
