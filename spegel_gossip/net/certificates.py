"""The rules by which a client verifies a registry, a proxy or the API server."""

import ssl
from typing import Final

VERIFY_FLAGS: Final = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
"""Go's rules, which containerd and kubectl apply to the same servers.

By Python's default rules, a CA must have a key usage, which `openssl req -x509` omits.
"""
