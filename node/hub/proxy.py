"""The proxy variables of the environment, such as ``ALL_PROXY``, which apply to requests to the Hub."""

import os

from atoll.installation import pip_install
from atoll.protocol.base.errors import NetworkError
from atoll.protocol.base.proxy_login import proxies
from atoll.protocol.libp2p.peers.http_proxy import is_well_formed, malformed_url

SCHEMES = ("http", "https", "socks5", "socks5h")
"""The kinds of proxy that the HTTP client of ``huggingface_hub`` supports."""


def accept_socks() -> None:
    """Rewrite ``socks://``, which desktops set and the HTTP client rejects, to ``socks5://``."""
    for name, value in proxies().items():
        scheme, _, rest = value.partition("://")
        if scheme.lower() == "socks":
            os.environ[name] = f"socks5://{rest}"


def _first_cause(error: BaseException) -> BaseException:
    while (cause := error.__cause__ or error.__context__) is not None:
        error = cause
    return error


def proxy_error(error: Exception) -> NetworkError | None:
    """Return what is wrong with the proxy if it has caused ``error``. No message shows its URL, or a password in it."""
    names = " and ".join(sorted(proxies()))
    if isinstance(error, ImportError) and "socksio" in str(error):
        return NetworkError(f"the SOCKS proxy in {names} needs the package socksio; run `{pip_install('socksio')}`")
    if type(_first_cause(error)).__module__.startswith("socksio"):
        return NetworkError(f"the proxy in {names} does not speak SOCKS5; check its port, or try http:// in its URL")
    if not isinstance(error, ValueError) and type(error).__name__ != "InvalidURL":
        return None
    for name, value in proxies().items():
        if not is_well_formed(value):  # The client's own message would quote a part of the password.
            return NetworkError(malformed_url(name))
        scheme, separator, _ = value.partition("://")
        if separator and scheme.lower() not in SCHEMES:
            return NetworkError(
                f"{name} specifies an unsupported kind of proxy; use http://, https:// or socks5:// in it"
            )
    return None
