"""A GET request for tests that poll a server."""

import urllib.error
import urllib.request


def read_url(url: str, *, timeout: float = 30.0) -> bytes:
    """Return a response's body, or raise OSError.

    An `HTTPError` that nobody closes would fail some later test with a `ResourceWarning`.
    """
    try:
        with urllib.request.urlopen(url, timeout=timeout) as response:  # noqa: S310
            return response.read()
    except urllib.error.HTTPError as error:
        error.close()
        raise
