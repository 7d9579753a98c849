"""Access to the Hugging Face Hub, or to the mirror in ``HF_ENDPOINT``, with errors that name the cause and the fix."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from atoll.protocol.base.errors import AtollError, ConfigError, DiskFull, NetworkError, ResourceError
from atoll.protocol.base.state_folder import state_home

REPOSITORY = r"^[A-Za-z0-9][\w.-]{0,95}(/[A-Za-z0-9][\w.-]{0,95})?$"
"""The form of a repository name."""
REVISION = r"^[0-9a-f]{40}$"
"""The form of a commit hash."""


def cache_home() -> Path:
    """Return the folder for files that can be fetched again: ``$ATOLL_CACHE``, or ``cache`` in the state home."""
    return Path(os.environ.get("ATOLL_CACHE") or state_home() / "cache").absolute()


@contextlib.contextmanager
def hub_errors(name: str, kind: str = "model", unknown: type[AtollError] = ConfigError) -> Iterator[None]:
    """Turn the exceptions of ``huggingface_hub`` into atoll errors.

    Args:
        name: The name of the repository.
        kind: What the repository holds, for the message: "model", "tokenizer" or "data set".
        unknown: The error to raise for a repository that is missing or gated.
    """
    from huggingface_hub import constants, errors

    login = "log in with `hf auth login` or set HF_TOKEN"
    try:
        yield
    except errors.GatedRepoError:
        raise unknown(f"the {kind} {name} is gated; accept its terms on its Hugging Face page, then {login}") from None
    except (errors.RepositoryNotFoundError, errors.HFValidationError):
        raise unknown(
            f"there is no {kind} {name} on the Hugging Face Hub; check the spelling, or if it is private, {login}"
        ) from None
    except (errors.RevisionNotFoundError, errors.RemoteEntryNotFoundError):
        raise unknown(f"the Hub does not have the requested revision or file of the {kind} {name}") from None
    except errors.HfHubHTTPError as error:
        status = error.response.status_code
        remedy = "wait a few minutes and try again" if status >= 429 else f"check the name, or {login}"
        raise NetworkError(f"{constants.ENDPOINT} answered HTTP {status} for the {kind} {name}; {remedy}") from None
    except AtollError:
        raise
    except Exception as error:
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFull(f"the disk is too full to download the {kind} {name}; free space or set HF_HOME") from None
        if isinstance(error, OSError) and error.errno in (errno.EACCES, errno.EROFS):
            raise ResourceError(f"cannot write {error.filename}: {error.strerror}; set HF_HOME") from None
        # The HTTP client's exceptions have no common base class with OSError.
        if not isinstance(error, OSError) and not type(error).__module__.startswith("http"):
            raise
        reason = str(error.__cause__ or error).strip().partition("\n")[0]
        raise NetworkError(
            f"cannot download the {kind} {name} from {constants.ENDPOINT} ({reason}); check the network, or set "
            "HF_ENDPOINT to a mirror"
        ) from None
