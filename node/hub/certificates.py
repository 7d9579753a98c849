"""The variables that replace the certificate authorities which this machine trusts, and advice about them."""

import os
import shlex
import ssl

from atoll.protocol.base.errors import NetworkError

_SYSTEM_BUNDLES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem")


def variable_in_force() -> str | None:
    """Return the variable that the HTTP client obeys, if one is set."""
    return next((name for name in ("SSL_CERT_FILE", "SSL_CERT_DIR") if os.environ.get(name)), None)


def stale_variable() -> NetworkError | None:
    """Return an error if the variable in force leads to no certificates, so that every https request fails."""
    name = variable_in_force()
    if name is None:
        return None
    path = os.environ[name]
    try:
        if name == "SSL_CERT_FILE":
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(path)
            return None
        if os.listdir(path):
            return None
        fault = "is empty"
    except ssl.SSLError:
        fault = "holds no certificate in PEM format"
    except OSError as error:
        fault = f"cannot be read ({error.strerror})"
    return NetworkError(f"{name} specifies {path}, which {fault}; correct that variable, or unset it")


def trust_advice() -> str:
    """Say how to trust a private authority in a way that the Hub's clients and the p2p daemon follow too."""
    bundle = next(filter(os.path.isfile, _SYSTEM_BUNDLES), "PUBLIC_AUTHORITIES.pem")
    command = f"cat {shlex.quote(bundle)} AUTHORITY.pem > ~/authorities.pem; export SSL_CERT_FILE=~/authorities.pem"
    advice = f"to trust a private authority beside the public ones, add it to the system's store, or run `{command}`"
    name = variable_in_force()
    if name is None:
        return advice
    return f"{name} limits this machine to the authorities in {os.environ[name]}, so unset it; or, {advice}"
