"""Serves `/v2/NAME/tags/list` when the program runs as a standalone registry.

A mirror does not serve this endpoint, because it cannot know all of a repository's tags.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Iterable
from urllib.parse import urlencode

from spegel_gossip.endpoint.responses import (
    InvalidPageError,
    Kind,
    RegistryResponse,
    ResponseOutcome,
    UnknownRepositoryError,
)
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.reference import check_repository, normalize_registry

_PATH = re.compile(r"/v2/(.+)/tags/list", re.DOTALL)
_COUNT = re.compile(r"[0-9]{1,9}")

TagsOf = Callable[[str, str], Awaitable[Iterable[str]]]
"""A callback that takes (registry, repository) and returns the repository's tags in any order."""


async def tag_list_response(
    request: Request, tags_of: TagsOf, *, default_registry: str
) -> RegistryResponse | None:
    """Return the requested page of tags, or None if the request is for another endpoint.

    Raises:
        UnknownRepositoryError: the repository has no tags.
        InvalidPageError: `n` is not a number.
        InvalidReferenceError: the registry or repository name is invalid.
    """
    match = _PATH.fullmatch(request.path)
    if match is None:
        return None
    query = request.query()
    repository = check_repository(match[1])
    registry = normalize_registry(query["ns"]) if query.get("ns") else default_registry
    count = query.get("n")
    if count is not None and _COUNT.fullmatch(count) is None:
        raise InvalidPageError(
            f"invalid page size n={count[:40]!r}: expected a non-negative integer of at most 9 digits"
        )
    tags = sorted(await tags_of(registry, repository))
    if not tags:
        raise UnknownRepositoryError(f"repository {repository} is not in this registry")
    tags = [tag for tag in tags if tag > query.get("last", "")]
    page = tags if count is None else tags[: int(count)]
    headers = {"Content-Type": "application/json"}
    if page and page != tags:
        following = urlencode(query | {"last": page[-1]})
        headers["Link"] = f'</v2/{repository}/tags/list?{following}>; rel="next"'
    body = json.dumps({"name": repository, "tags": page}).encode()
    return RegistryResponse(Kind.OTHER, 200, headers, body, ResponseOutcome.LOCAL)
