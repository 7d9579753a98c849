"""Decides how a service gets its token for the Hugging Face Hub, so that a login is still renewed."""

from pathlib import Path
from typing import NamedTuple

from atoll.node.hub.login import expiry_warning, given_token, is_expiring, login_file, stored_token
from atoll.node.reporting.command_warnings import print_warning


class ServiceLogin(NamedTuple):
    """Either a token for the service's private file, or the file of a login that it shares with the user."""

    token: str = ""
    file: Path | None = None

    @property
    def secrets(self) -> dict[str, str]:
        return {"HF_TOKEN": self.token} if self.token else {}

    @property
    def variables(self) -> dict[str, str]:
        """The variable that names the file, because a service may have another ``HOME`` than this shell."""
        return {"HF_TOKEN_PATH": str(self.file)} if self.file else {}


def login_for_unit() -> ServiceLogin:
    """Return the login of a service that sees the user's files, and warn if it will expire."""
    token = given_token()
    is_copy_of_login = is_expiring(token) and token == stored_token()  # As after `HF_TOKEN=$(hf auth token)`.
    if not token or is_copy_of_login:
        return ServiceLogin(file=login_file())
    if warning := expiry_warning():
        print_warning(warning)
    return ServiceLogin(token)


def login_for_container(*, is_needed: bool) -> ServiceLogin:
    """Return the login of a container, which sees the user's files only if there is no other way.

    Copying the files would not do: the Hub may replace the refresh token at each renewal, which voids the other copy.
    """
    if given_token():
        return login_for_unit()
    token = stored_token() if is_needed else ""
    return ServiceLogin(file=login_file()) if is_expiring(token) else ServiceLogin(token)
