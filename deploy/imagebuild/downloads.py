"""Downloads a file by HTTP or HTTPS, through the environment's proxy."""

import http.client
import os
import ssl
import time
import urllib.error
import urllib.request
from functools import cache
from http import HTTPStatus

import certifi

from imagebuild import BuildError
from spegel_gossip.net.certificates import VERIFY_FLAGS, load_system_bundle

TIMEOUT = 60
RETRY_DELAYS = (1, 4)


def mirror_url(variable: str, default: str) -> str:
    """Return the URL in an environment variable, or the default, without a slash at the end."""
    url = (os.environ.get(variable) or default).rstrip("/")
    if not url.startswith(("https://", "http://")) or len(url.split()) > 1:
        raise BuildError(f"{variable} must be a URL, such as https://mirror.example.com/packages.")
    return url


@cache
def _tls_context() -> ssl.SSLContext:
    tls = ssl.create_default_context()
    tls.verify_flags = VERIFY_FLAGS
    load_system_bundle(tls)
    # Some builds of Python for macOS have no CA certificates.
    tls.load_verify_locations(certifi.where())
    return tls


def fetch(url: str, *, remedy: str) -> bytes | None:
    """Return a file, or None if the server does not have it."""
    failure = ""
    for delay in (0, *RETRY_DELAYS):
        time.sleep(delay)  # noqa: TID251 - the build has no event loop
        try:
            with urllib.request.urlopen(url, timeout=TIMEOUT, context=_tls_context()) as response:  # noqa: S310
                return bytes(response.read())
        except urllib.error.HTTPError as exc:
            exc.close()
            if exc.code in {HTTPStatus.NOT_FOUND, HTTPStatus.GONE}:
                return None
            failure = str(exc)
        except (OSError, http.client.HTTPException) as exc:
            failure = str(exc)
    raise BuildError(f"cannot download {url}: {failure}. {remedy}")
