"""The exception hierarchy of atoll, with exit codes.

::

    AtollError                      exit code
    ├── UsageError                  2   the command line is invalid
    ├── ConfigError                 3   a manifest or configuration is invalid
    │   ├── NonFinite               3   NaN or infinite numbers: the training diverged
    │   │   └── Overflow            -   a stage has exceeded float16, and its lane repeats the step
    │   ├── ModelUnavailable        3   the Hub does not have the model, or has gated it
    │   ├── ManifestError           3
    │   │   └── SignatureError      3   a manifest whose signature does not verify
    ├── NetworkError                4   an address is invalid or unreachable
    │   ├── AddressError            4   a run address that cannot be parsed
    │   │   └── PagePrivate         4   a run's web page answers only those who have its link
    │   ├── TicketRefused           4   the run does not accept this peer's ticket
    │   ├── Banned                  4   the organiser has banned this peer
    │   │   └── Removed             3   this peer has kept failing its audits
    │   ├── TransportError          4   (see below; normally handled inside the protocol)
    │   │   ├── PeerUnreachable         the peer does not answer                                gone
    │   │   ├── StreamClosed            the stream ended before its end marker                  gone
    │   │   ├── PeerSlow                the peer is alive but misses a deadline                 slow
    │   │   ├── PeerMisbehaved          the peer violated the protocol                          hostile
    │   │   │   └── FrameTooLarge       a frame above the reader's limit                        hostile
    │   │   └── NetworkDown             the local network is down                               local
    │   ├── PageDown                4   a run's web page does not answer
    │   └── WrongRun                4   the remote peer serves another run
    ├── DataError                   5   training data missing, empty or different
    │   ├── DataChanged             5   a local file is not the one that the manifest pins
    │   └── DataUnavailable         5   neither the Hub nor a peer gives out the data
    ├── StateError                  6   a state folder or a checkpoint is unusable
    │   ├── CheckpointError         6   truncated, of another run or of another model
    │   └── StateLocked             6   a second node on the same state folder
    ├── ResourceError               7   port, disk, memory or device
    │   └── DiskFull                7   no space left; a run goes on without checkpoints
    ├── VersionError                8   the run uses another protocol version
    ├── RunOver                     0   the run has ended while this peer waited for a seat
    └── RoundAborted                -   a round ended without a commit (never reaches the user)

Exit codes are stable. Besides those above, 0 means success, 1 a bug in atoll and 130 Ctrl-C, and ``atoll verify``
also uses 9 and 10. A message should say what was expected, what was found and what to do.

The right-hand column gives each error's :class:`Fault`. Errors without an entry are local and blame no peer.
"""

import errno
import os
from enum import Enum, StrEnum
from typing import ClassVar


class Fault(Enum):
    """The cause of a failure between two peers. Every value but ``LOCAL`` blames the other peer."""

    GONE = "gone"
    """The peer is unreachable or its stream broke, because it or a link to it is down."""
    SLOW = "slow"
    """The peer is alive but misses its deadlines."""
    HOSTILE = "hostile"
    """The peer violated the protocol."""
    LOCAL = "local"
    """The cause is on this machine: its disk, memory or network connection."""


class Lack(StrEnum):
    """What a node waits for instead of exiting. The value is the state in its ``rest`` events and in ``watch/1``."""

    DATA = "lacking data"
    """It cannot get or use the data that the run provides."""
    MODEL = "lacking the model"
    """It cannot download the model's files."""
    OTHER = "blocked"
    """Anything else, such as its memory, its own files or a setting of the run."""


class AtollError(Exception):
    """The base class of all errors that atoll raises on purpose. The command line exits with ``exit_code``."""

    exit_code = 1
    fault: ClassVar[Fault] = Fault.LOCAL


def fault_of(error: BaseException) -> Fault:
    """Return who is to blame for an error that occurred while talking to a peer.

    A timeout means that the peer is slow. Any other error from outside atoll, such as a full disk, is local.
    """
    if isinstance(error, AtollError):
        return error.fault
    return Fault.SLOW if isinstance(error, TimeoutError) else Fault.LOCAL


def why_unreadable(path: str | os.PathLike[str], error: OSError) -> str:
    """Explain why a file that the user named cannot be read. The caller appends the remedy."""
    kinds = {
        errno.ENOENT: f"there is no file {path}",
        errno.EISDIR: f"{path} is a folder, not a file",
        errno.ENOTDIR: f"there is no file {path}: a part of that path is a file, not a folder",
        errno.EACCES: f"no permission to read {path}",
        errno.EPERM: f"no permission to read {path}",
    }
    return kinds.get(error.errno or 0, f"cannot read {path}: {error.strerror or error}")


class UsageError(AtollError):
    """The command line is invalid."""

    exit_code = 2


class ConfigError(AtollError):
    """A manifest or configuration is invalid."""

    exit_code = 3


class NonFinite(ConfigError):
    """Training diverged: parameters, gradients or an average contain NaN, infinite or extremely large values."""


class Overflow(NonFinite):
    """A value of a pipeline stage has exceeded the range of float16. Its step can succeed if it is repeated."""


class ModelUnavailable(ConfigError):
    """The Hub does not have a model or one of its files, or does not give them to this user."""


class ManifestError(ConfigError):
    """A manifest has an unknown key, a wrong type, a value out of range or contradictory settings."""


class SignatureError(ManifestError):
    """A manifest's signature is missing or does not verify."""


class NetworkError(AtollError):
    """An address is invalid or unreachable."""

    exit_code = 4


class AddressError(NetworkError):
    """A run address or multiaddress cannot be parsed."""


class PageDown(NetworkError):
    """A run's web page does not answer now, but may do so later."""


class PagePrivate(AddressError):
    """A run's web page answers only those who have its link."""


class WrongRun(NetworkError):
    """The remote peer serves a different run from the one requested."""


class TicketRefused(NetworkError):
    """The run admits peers by ticket, and this peer has none that it accepts."""

    reason = ""
    """``missing``, ``foreign``, ``revoked``, ``expired``, ``overused`` or ``lapsed``, in the refused process."""


class Banned(NetworkError):
    """The run's organiser has banned this peer."""


class Removed(Banned):
    """This peer has kept failing its audits, and the run removes such members."""

    exit_code = 3  # As for any faulty device, so that a service does not restart the node.


class TransportError(NetworkError):
    """Communication with a peer failed. The protocol normally recovers from this."""

    fault = Fault.GONE


class PeerUnreachable(TransportError):
    """The peer did not answer before the timeout."""


class StreamClosed(TransportError):
    """The stream ended before its end marker, or was used after it was closed."""


class PeerSlow(TransportError):
    """The peer is alive but missed a deadline."""

    fault = Fault.SLOW


class NetworkDown(TransportError):
    """The local network is down, for example while the p2p daemon restarts. No peer is to blame."""

    fault = Fault.LOCAL


class PeerMisbehaved(TransportError):
    """A peer violated the protocol. ``peer`` is its id, if known."""

    fault = Fault.HOSTILE

    def __init__(self, message: str, peer: str | None = None) -> None:
        super().__init__(message)
        self.peer = peer


class FrameTooLarge(PeerMisbehaved):
    """A frame exceeds the reader's size limit. It was not read into memory."""


class DataError(AtollError):
    """Training data is missing, empty, too short or different from what the manifest pins."""

    exit_code = 5


class DataChanged(DataError):
    """The local ``file`` is missing, or is not the one that the manifest pins."""

    def __init__(self, message: str, file: str = "") -> None:
        super().__init__(message)
        self.file = file


class DataUnavailable(DataError):
    """The Hub does not have the data or does not give it to this user, or no peer shares it."""


class StateError(AtollError):
    """A state folder or a checkpoint is unusable."""

    exit_code = 6


class CheckpointError(StateError):
    """A checkpoint is truncated, of another run or of another model."""


class StateLocked(StateError):
    """Another process uses the state folder."""


class ResourceError(AtollError):
    """A port is taken, a disk is full or read-only, a device is missing or memory is exhausted."""

    exit_code = 7


class DiskFull(ResourceError):
    """The state folder's disk is full. Existing files are intact, and a run continues without saving."""


class VersionError(AtollError):
    """The run uses a protocol version that this version of atoll does not support."""

    exit_code = 8


class RoundAborted(AtollError):
    """A round was aborted without a commit. An aborted round changes nothing."""


class RunOver(AtollError):
    """The run has finished or was stopped while this peer waited for a seat. A node ends without an error then."""

    exit_code = 0


def error_named(name: str, message: str) -> AtollError:
    """Return the error that a child process has reported by the name of its type."""
    kind = globals().get(name)
    if isinstance(kind, type) and issubclass(kind, AtollError):
        return kind(message)
    return ResourceError(f"the trainer failed with {name}: {message}")
