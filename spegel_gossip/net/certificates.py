"""The rules by which a client verifies a registry, a proxy or the API server."""

import ssl
from typing import Final

VERIFY_FLAGS: Final = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
"""Go's rules, which containerd and kubectl apply to the same servers.

Python's defaults differ by version. Before 3.13, a trusted certificate must be a root. From 3.13, a CA must
have a key usage, which `openssl req -x509` omits.
"""
