"""The rules by which a client verifies a registry, a proxy or the API server."""

import ssl
from contextlib import suppress
from pathlib import Path
from typing import Final

VERIFY_FLAGS: Final = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
"""Go's rules, which containerd and kubectl apply to the same servers.

By Python's default rules, a CA must have a key usage, which `openssl req -x509` omits.
"""

CA_BUNDLES: Final = (
    "etc/ssl/certs/ca-certificates.crt",
    "etc/pki/tls/certs/ca-bundle.crt",
    "etc/ssl/ca-bundle.pem",
    "etc/pki/tls/cacert.pem",
    "etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "etc/ssl/cert.pem",
)
"""The files in which Go programs look for the system's CAs, relative to the root directory."""


def load_system_bundle(context: ssl.SSLContext) -> bool:
    """Trust the system's CAs, and return whether the system has a bundle of CAs.

    A Python with its own OpenSSL, such as conda-forge's, does not load that bundle by default.
    """
    for name in CA_BUNDLES:
        with suppress(OSError):
            context.load_verify_locations(Path("/", name))
            return True
    return False
