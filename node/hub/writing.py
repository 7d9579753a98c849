"""Write access to the Hub, with errors that tell a full quota from a bad login and pass on the Hub's words."""

import contextlib
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

from atoll.node.hub.access import MAX_EXPLANATION, hub_errors
from atoll.node.hub.login import login_advice
from atoll.protocol.base.errors import AtollError, ResourceError, UsageError
from atoll.protocol.base.printable import printable

if TYPE_CHECKING:
    from huggingface_hub import HfApi, RepoUrl

NO_ROOM = "the Hub has no room for"
"""The first words of the error for a full quota, by which a publisher recognises it in the output of an export."""
_FULL = re.compile(r"storage (limit|quota)|exceeded your \w+ storage", re.IGNORECASE)


@contextlib.contextmanager
def writing(name: str) -> Iterator[HfApi]:
    """Yield a client that looks up the token for each request, and so follows a renewed login.

    Raises:
        UsageError: The token may not write to the repository ``name``.
        ResourceError: The account's storage is full.
        NetworkError: The Hub cannot be reached.
    """
    from huggingface_hub import HfApi

    with hub_errors(name, verb="upload"):
        try:
            yield HfApi()
        except AtollError:
            raise
        except Exception as error:
            refusal = refusal_in(error, name)
            if refusal is None:
                raise
            raise refusal from None


class PublicRepository(UsageError):
    """The repository is public, and the user has not asked for a public upload."""


def open_repository(api: HfApi, name: str, *, is_private: bool, public_flag: str) -> RepoUrl:
    """Create a repository if necessary. Every upload begins here, and none changes the visibility of an existing one.

    Args:
        api: A client from :func:`writing`.
        name: The repository, with or without its account.
        is_private: False only if the user has asked for a public upload.
        public_flag: The option with which the user would ask for that.

    Raises:
        PublicRepository: It exists and is public, and ``is_private`` is set.
    """
    repository = api.create_repo(name, private=is_private, exist_ok=True)
    name = repository.repo_id
    api.auth_check(name, write=True)  # Creating a repository that exists succeeds with any token.
    if is_private and not api.model_info(name).private:
        raise PublicRepository(
            f"{name} is public; add {public_flag} to let anybody download the model, or make the repository private "
            "in its settings on the Hub"
        )
    return repository


def refusal_in(error: BaseException, name: str) -> AtollError | None:
    """Return the error for a full quota or a bad login, if an exception of the Hub's client means one of them."""
    from huggingface_hub.errors import HfHubHTTPError

    if isinstance(error, HfHubHTTPError):
        status = error.response.status_code
        words = error.server_message or error.response.text
    else:
        status = None
        words = str(error.__cause__ or error)
    shown = printable(" ".join(words.split()), MAX_EXPLANATION) or f"HTTP {status}"
    if _FULL.search(words):
        return ResourceError(f"{NO_ROOM} {name} ({shown}); free some of the account's storage, or raise its limit")
    if status not in (401, 403):
        return None
    return UsageError(
        f"this account may not write to {name} ({shown}); check the name and the token's write access, "
        f"or {login_advice()}"
    )
