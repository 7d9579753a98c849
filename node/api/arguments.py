"""The arguments that :func:`atoll.join` and :func:`atoll.load` share."""

from rich.console import Console

from atoll.node.reporting.console import ConsoleEcho, LogStyle
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.units import parse_duration


def check_arguments(address: object, timeout: float | str, log: str) -> float:
    """Return the timeout in seconds. Raises :class:`UsageError` if an argument is invalid."""
    if log not in ("plain", "json", "quiet"):
        raise UsageError(f'log must be "plain", "json" or "quiet", not {log!r}')
    if not isinstance(address, str):
        raise UsageError('address must be a string: a URL, what `atoll host` printed, or "@FILE"')
    seconds = parse_duration(timeout, "timeout", bare=1) if isinstance(timeout, str) else timeout
    if not seconds > 0:
        raise UsageError("timeout must be positive")
    return min(float(seconds), 1e9)


def console_echo(log: LogStyle) -> ConsoleEcho:
    """Return what prints a peer's events: plain text on standard error, or JSON on standard output."""
    console = Console(stderr=True, highlight=False, emoji=False, force_jupyter=False)
    return ConsoleEcho(log, console=console if log is LogStyle.plain else None, unit="samples")
