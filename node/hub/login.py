"""Tells where this process's token for the Hugging Face Hub comes from, and whether it expires.

The token of a browser login expires, and the Hub's client renews it only in its file. A copy in ``HF_TOKEN`` is never
renewed, and it hides every later login.
"""

import configparser
import contextlib
import os
from pathlib import Path

from atoll.installation import hf

_OAUTH_PREFIX = "hf_oauth_"


def given_token() -> str:
    """Return the token in the environment, or "". The client also accepts the variable's older name."""
    return (os.environ.get("HF_TOKEN") or os.environ.get("HUGGING_FACE_HUB_TOKEN", "")).strip()


def login_file() -> Path:
    """Return the file of the active login. What renews it is in the same folder."""
    from huggingface_hub import constants

    return Path(os.path.abspath(constants.HF_TOKEN_PATH))


def stored_token() -> str:
    """Return the token of the active login without renewing it, or ""."""
    try:
        return login_file().read_text("utf-8").strip()
    except OSError, ValueError:
        return ""


def is_expiring(token: str) -> bool:
    """Return whether a token is known to expire. The Hub is not asked."""
    if not token:
        return False
    logins = configparser.ConfigParser(interpolation=None)
    with contextlib.suppress(configparser.Error, ValueError):
        logins.read(login_file().parent / "stored_tokens", "utf-8")
    has_date = any(login.get("hf_token") == token and "expires_at" in login for login in logins.values())
    return has_date or token.startswith(_OAUTH_PREFIX)


def expiry_warning() -> str | None:
    """Return a warning if the environment has a token that a process of some weeks will outlive."""
    if not is_expiring(given_token()):
        return None
    return (
        "the token in HF_TOKEN expires and is not renewed there, so uploads and gated downloads will stop; unset it "
        f"and log in with {hf('auth login')}, or use one that does not expire, and repeat --service if you use that"
    )


def login_advice() -> str:
    """Return what gives this process another token, for the end of an error."""
    if given_token():
        return "replace or unset HF_TOKEN, which overrides any login (for a service, then repeat --service)"
    return f"log in with {hf('auth login')} or set HF_TOKEN"
