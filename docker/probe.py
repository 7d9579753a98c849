"""Health check of a bootstrap peer. Exits with code 0 if the peer is healthy, or prints the reasons and exits with 1.

An open port is not enough, because a hung daemon still accepts connections. The check therefore expects the libp2p
handshake, and a recent write to the event log, which atoll updates every few seconds. It runs often, so it imports only
the standard library.
"""

import argparse
import socket
import sys
import time
from pathlib import Path

GREETING = b"/multistream/1.0.0\n"


def silent(host: str, port: int, timeout: float = 5.0) -> str | None:
    """Return the reason why no libp2p peer answers at this address, or None if one does."""
    try:
        with socket.create_connection((host, port), timeout=timeout) as connection:
            # In the multistream handshake, each side sends a length byte and then the protocol name.
            connection.sendall(bytes([len(GREETING)]) + GREETING)
            received = b""
            while len(received) <= len(GREETING):
                data = connection.recv(1 + len(GREETING) - len(received))
                if not data:
                    break
                received += data
    except OSError as error:
        return f"{host}:{port} does not answer: {error}"
    return None if received[1:] == GREETING else f"{host}:{port} is not a libp2p peer: it sent {received!r}"


def empty(file: Path) -> str | None:
    """Return a message if the file is missing or empty, and None otherwise."""
    try:
        return None if file.stat().st_size else f"{file} is empty"
    except OSError as error:
        return f"cannot access {file}: {error.strerror}"


def stale(file: Path, seconds: float) -> str | None:
    """Return a message if the file was not written within the last ``seconds``, and None otherwise."""
    try:
        age = time.time() - file.stat().st_mtime
    except OSError as error:
        return f"cannot access {file}: {error.strerror}"
    return None if age <= seconds else f"{file} was last written {age:.0f} s ago; the limit is {seconds:.0f} s"


def main() -> int:
    parser = argparse.ArgumentParser(description="Health check of a bootstrap peer.")
    parser.add_argument("host")
    parser.add_argument("port", type=int)
    parser.add_argument("--written", type=Path, metavar="FILE", help="a file that must not be empty")
    parser.add_argument("--fresh", type=Path, metavar="FILE", help="a file that must have been written recently")
    parser.add_argument("--within", type=float, default=60.0, metavar="SECONDS", help="maximum age of --fresh")
    options = parser.parse_args()
    reasons = [
        silent(options.host, options.port),
        empty(options.written) if options.written else None,
        stale(options.fresh, options.within) if options.fresh else None,
    ]
    found = [reason for reason in reasons if reason]
    for reason in found:
        print(reason, file=sys.stderr)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
